"""Intercepts the calls of a model's modules while rows move, and passes each to the `Owner` or the `Helper`."""

from __future__ import annotations

import contextlib
import functools
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._dynamo.eval_frame import set_eval_frame

from gosgd.extras.run.call_places import place_of
from gosgd.extras.run.journal.recorder import Unwatched
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.synchronous.balancing.division import Division, Transfer
from gosgd.extras.run.synchronous.balancing.ledger import WorkLedger
from gosgd.extras.run.synchronous.balancing.rows import partner as kinds
from gosgd.extras.run.synchronous.balancing.rows.batches import Inputs
from gosgd.extras.run.synchronous.balancing.rows.computation import Computation, PartGuard
from gosgd.extras.run.synchronous.balancing.rows.delayed_sums import DelayedSums
from gosgd.extras.run.synchronous.balancing.rows.graphs import nodes_behind
from gosgd.extras.run.synchronous.balancing.rows.helper import Helper, StandInOutputs
from gosgd.extras.run.synchronous.balancing.rows.links import Links
from gosgd.extras.run.synchronous.balancing.rows.module_state import TakenMethod
from gosgd.extras.run.synchronous.balancing.rows.obstacle import NotDivisibleError
from gosgd.extras.run.synchronous.balancing.rows.owner import Owner
from gosgd.extras.run.synchronous.balancing.rows.partner import Partner
from gosgd.extras.run.synchronous.balancing.rows.remote_part import part_of
from gosgd.extras.run.synchronous.balancing.rows.verdicts import Verdicts
from gosgd.extras.run.synchronous.balancing.step_clock import StepClock
from gosgd.extras.run.synchronous.step.models import DDPModel
from gosgd.extras.run.synchronous.step.step_group import StepGroup
from gosgd.gossip.runtime.devices.out_of_memory import is_out_of_memory
from gosgd.utils.safeguard import describe_error

_LEAST_SHARE = 0.1
"""The fraction of a model's parameters that a module needs for its rows to be worth sending."""
_CONNECT_S = 10.0
_ATTEMPTS = 3


class MovedRows:
    """The rows that move from or to one process.

    Args:
        log: shows a line on the terminal, once in the job.

    Attributes:
        is_active: whether the calls of the current step are taken.
        call_outside_compiler: see `_outside_compiler`. It is an attribute, because Dynamo warns of a cached function.
    """

    def __init__(
        self,
        ranks: Ranks,
        division: Division,
        group: StepGroup,
        ledger: WorkLedger,
        clock: StepClock,
        unwatched: Unwatched,
        log: Callable[[str], None],
    ) -> None:
        self._ranks = ranks
        self._division = division
        self._group = group
        self._clock = clock
        self._unwatched = unwatched
        self._log = log
        self._links = Links(ranks)
        self._owner = Owner(division, ledger, self._untime, log, self._give_up)
        self._helper = Helper(ledger, self._note_failure)
        self._stand_ins = StandInOutputs()
        self._partners: list[Partner] = []
        self._audience: Sequence[Partner] = ()
        self._failures: dict[tuple[int, str], NotDivisibleError] = {}
        self._obstacles: list[tuple[str, NotDivisibleError]] = []
        self._is_owner = self._could_divide = self._is_undecided = self._is_in_call = False
        self._failed_connections = 0
        self.guard = PartGuard()
        self.sums = DelayedSums()
        self.is_active = False
        self.call_outside_compiler: Any = None

    # ---- a step

    def end_step(self) -> None:
        """Tell the others if no module of the last step could be divided, and the user if only some could."""
        obstacles, self._obstacles = self._obstacles, []
        could_divide, self._could_divide = self._could_divide, False
        is_undecided, self._is_undecided = self._is_undecided, False
        if not obstacles or (is_undecided and not could_divide):
            return
        name, error = obstacles[0]
        reason = f"{f'the module {name}' if name else 'the model'} {error}"
        if could_divide:
            self._log(f"batches: load balancing applies to only some modules, because {reason}")
        else:
            self._division.request_equal_split(reason, all(one.allows_batches for _, one in obstacles))

    def begin_other_model(self) -> None:
        """Drop the results and the time budget of the experiments, because the script goes on with another model."""
        self.end_step()
        self._owner.verdicts = Verdicts(self._untime)

    def begin_step(self, step: int, is_member: bool, follows_plan: bool) -> None:
        """Find the partners of a step.

        Args:
            follows_plan: whether the step is the members' current one.
        """
        division, rank = self._division, self._ranks.rank
        plan = division.plan
        moves = follows_plan and plan.moves_rows
        transfers = [one for one in plan.transfers if rank in (one.owner, one.helper)] if moves and is_member else []
        self._is_owner = division.kept_fraction < 1 and (bool(transfers) or division.is_fixed)
        self.is_active = moves or (self._is_owner and division.allows_rows)
        self._owner.begin_step()
        self.sums.clear()
        self._partners = []
        try:
            if transfers and not self._is_owner:
                self._links.listen()
            self._partners = [self._meet(transfer, step) for transfer in transfers]
        except OSError as error:
            self._give_up(error)
        self._helper.begin_step([] if self._is_owner else self._partners, recomputes=rank in plan.recomputing)

    def _meet(self, transfer: Transfer, step: int) -> Partner:
        ranks, links = self._ranks, self._links
        rank = transfer.helper if self._is_owner else transfer.owner
        known = links.to_helpers if self._is_owner else links.from_owners
        seat, status = self._group.members.get(rank), ranks.status(rank)
        generation = seat.generation if seat is not None else None
        process = rank, (status.generation if status else 0) if generation is None else generation
        partner = functools.partial(Partner, ranks, known, process, step, transfer.units / self._division.plan.units)

        def is_connected() -> bool:
            return process in known and not known[process].is_closed

        def is_ready() -> bool:
            is_there = links.is_listening(*process) if self._is_owner else is_connected()
            return is_there or not partner().is_alive() or time.monotonic() > deadline

        if not is_connected():
            deadline = time.monotonic() + _CONNECT_S
            self._untime()
            with ranks.waiting():
                ranks.wait(is_ready)
            can_connect = self._is_owner and links.is_listening(*process)
            if can_connect and (error := links.connect(*process)) and partner().is_alive():
                self._note_connection_error(rank, error)
        return partner()

    def _note_connection_error(self, rank: int, error: str) -> None:
        self._failed_connections += 1
        if self._failed_connections >= _ATTEMPTS:  # the helper may just have died
            self._division.request_equal_split(f"rank {self._ranks.rank} cannot connect to rank {rank} ({error})")

    def note_operation(self) -> None:
        """Count a collective operation for each partner, to notice if the two scripts make different calls."""
        for partner in self._partners:
            partner.note_operation()

    def while_waiting(self) -> None:
        """Keep the partners from waiting for this rank while it waits for them."""
        for partner in self._partners:
            partner.tell_of_wait()

    def _untime(self) -> None:
        self._clock.is_timed = False

    def _note_failure(self, error: BaseException) -> None:
        """React to a failure with another rank's rows: save memory from now on, or request equal parts."""
        self._untime()
        if is_out_of_memory(error) and self._helper.recomputes:
            self._division.request_equal_split(f"rank {self._ranks.rank} has no memory for additional samples")
        elif is_out_of_memory(error):
            self._division.note_room(0.0)
        elif not isinstance(error, NotDivisibleError):  # the owner's next experiment finds that too
            self._give_up(error)

    def _give_up(self, error: BaseException) -> None:
        """Let each rank compute its own rows, after an exception that has changed no gradient."""
        self._untime()
        self._division.request_equal_split(self.describe_failure(error))
        for partner in self._partners:
            partner.give_up()

    def describe_failure(self, error: BaseException) -> str:
        """Return the reason for equal parts after an exception."""
        return f"computing another rank's samples has failed on rank {self._ranks.rank} ({describe_error(error)})"

    def lacks_memory(self) -> str | None:
        """After an out-of-memory error, mark this helper as short of memory.

        Return why no row may move, "" if recomputing the activations may help, or None if this rank was no helper.
        """
        if self._is_owner or not self._partners:
            return None
        self._division.plan.short_of_memory.add(self._ranks.rank)
        return f"rank {self._ranks.rank} has no memory for additional samples" if self._helper.recomputes else ""

    # ---- forward passes

    @contextlib.contextmanager
    def taking_calls(self, model: DDPModel, with_children: bool = False) -> Iterator[None]:
        """Intercept `forward` of a model's module in a block, and if asked for that of its large children too."""
        modules = [("", model.module), *(_children(model, "", model.module) if with_children else ())]
        with self._taking(model, modules if self.is_active else [], self._partners):
            yield

    @contextlib.contextmanager
    def _taking(
        self, model: DDPModel, modules: Sequence[tuple[str, nn.Module]], audience: Sequence[Partner]
    ) -> Iterator[None]:
        """Replace `forward` only for a block, so that the script can copy, save and export its modules."""
        new = [(name, one) for name, one in modules if not isinstance(one.forward, TakenMethod)]
        earlier = [vars(one).get("forward") for _, one in new]
        for name, one in new:
            vars(one)["forward"] = TakenMethod.of(one.forward, _take_call, self, model, name, one)
        self.call_outside_compiler = _outside_compiler()
        before = self._audience, self._is_in_call
        self._audience, self._is_in_call = audience, False
        try:
            yield
        finally:
            self._audience, self._is_in_call = before
            for (_, one), forward in zip(new, earlier, strict=True):
                vars(one).pop("forward", None)
                vars(one).update({} if forward is None else {"forward": forward})

    @property
    def leaves_calls(self) -> bool:
        """Whether the current call lies inside an intercepted one, and so runs unchanged."""
        return self._is_in_call or self.guard.is_in_part

    def call(self, call: Computation, inputs: Inputs) -> Any:
        """Run an intercepted call as an owner or as a helper, and return the output for the script's own batch."""
        # A checkpoint around the call will repeat it, and expects the same graph.
        if not torch.is_grad_enabled() or torch._C._autograd._top_saved_tensors_default_hooks(False) is not None:
            return call.run(inputs)
        self._is_in_call = True
        try:
            with self._unwatched:
                return self._own(call, inputs) if self._is_owner else self._help(call, inputs)
        finally:
            self._is_in_call = False

    def _own(self, call: Computation, inputs: Inputs) -> Any:
        helpers, division, error = self._audience, self._division, self._failures.get(call.key)
        has_use = division.is_fixed or any(helper.is_in_step for helper in helpers)
        if error is None and has_use and division.allows_rows:
            try:
                run = self._owner.prepare(call, inputs, helpers, place_of(sys._getframe()))
            except NotDivisibleError as found:
                error = self._failures[call.key] = NotDivisibleError(str(found), found.allows_batches)
            except Exception as failure:
                self._give_up(failure)
            else:
                self._could_divide |= run is not None
                self._is_undecided |= run is None
                if run is not None:
                    return run()
        descends = error is not None and not (error.allows_batches and division.can_move_batches)
        if error is not None:
            self._obstacles.append((call.name, error))
        for helper in helpers:
            helper.send(kinds.NO_ROWS, (call.key, descends))
        return self._run_children(call, inputs, helpers) if descends else call.run(inputs)

    def _help(self, call: Computation, inputs: Inputs) -> Any:
        is_extra_worker = self._ranks.is_extra_worker
        if self._audience and self._helper.expects_rows(call) and not is_extra_worker:
            output = call.run(inputs)
            for owner in self._audience:
                if self._serve(call, owner):
                    owner.give_up()  # this rank has called the children already
            return output
        if descending := [owner for owner in self._audience if self._serve(call, owner)]:
            return self._run_children(call, inputs, descending)
        return self._stand_ins.output(call, inputs) if is_extra_worker else call.run(inputs)

    def _serve(self, call: Computation, owner: Partner) -> bool:
        try:
            return self._helper.serve(call, owner)
        except Exception as error:
            self._give_up(error)
            return False

    def _run_children(self, call: Computation, inputs: Inputs, audience: Sequence[Partner]) -> Any:
        with self._taking(call.model, _children(call.model, call.name, call.module), audience):
            return call.run(inputs)

    # ---- backward passes

    def backward(self, run: Callable[[], None], roots: Sequence[Tensor], is_usual: bool) -> None:
        """Make a backward pass of the script, and those of the rows that this rank has computed for others."""
        nodes = list(nodes_behind(roots))
        models = self.sums.models_of(nodes)
        parts = [part for node in nodes if (part := part_of(node)) is not None and is_usual]
        del nodes
        for part in parts:
            part.is_announced = True
        for helper in self._partners if self._is_owner and models else ():
            helper.send(kinds.BACKWARD, sum(part.helper is helper for part in parts))
        is_late = self._division.plan.reduces_late and is_usual
        if not is_late:
            self._add_gradients(models)
            self.sums.prepare(models, roots)
        if not self._ranks.is_extra_worker:
            run()
        if is_late:
            self._add_gradients(models)
            self.sums.all_reduce_now(models)

    def _add_gradients(self, models: Sequence[DDPModel]) -> None:
        if models and not self._is_owner:
            self._helper.add_gradients()

    def close(self) -> None:
        """End the connections."""
        self._links.close()


def _take_call(
    rows: MovedRows, model: DDPModel, name: str, module: nn.Module, forward: Any, /, *arguments: Any, **options: Any
) -> Any:
    if rows.leaves_calls:
        return forward(*arguments, **options)
    return rows.call_outside_compiler(rows, model, name, module, forward, (arguments, options))


@functools.cache
def _outside_compiler() -> Any:
    """Return a function that `torch.compile` does not trace, and that compiles nothing but the module's passes."""

    def call(rows: MovedRows, model: DDPModel, name: str, module: nn.Module, forward: Any, inputs: Inputs) -> Any:
        compiler = set_eval_frame(None)
        try:
            return rows.call(Computation(model, name, module, forward, compiler, rows.guard), inputs)
        finally:
            set_eval_frame(compiler)

    return torch.compiler.disable(call, recursive=False)  # type: ignore[no-untyped-call, unused-ignore]


def _children(model: DDPModel, prefix: str, module: nn.Module) -> list[tuple[str, nn.Module]]:
    """Return the large modules that a module calls, with their names in the model."""
    least = _LEAST_SHARE * sum(one.numel() for one in model.parameters)
    found: list[tuple[str, nn.Module]] = []
    for key, child in getattr(module, "_orig_mod", module).named_children():
        name = f"{prefix}.{key}".lstrip(".")
        if sum(one.numel() for one in child.parameters()) >= least:
            found += _children(model, name, child) if type(child).forward is nn.Module.forward else [(name, child)]
    return found
