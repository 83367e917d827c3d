"""Intercepts a model's module calls during load balancing, and dispatches each to `Owner` or `Helper`.

An owner rank offloads some of its samples, and a helper rank computes them.
"""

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
from gosgd.extras.run.synchronous.balancing.division import Division, MovedWorkError, Transfer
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

_MIN_PARAMETER_FRACTION = 0.1
"""Minimum fraction of the model's parameters that a submodule must hold for offloading its samples to be worthwhile."""
_CONNECT_TIMEOUT_S = 10.0
_MAX_FAILED_CONNECTIONS = 3


class MovedRows:
    """Coordinates the samples that one process offloads to other ranks, or computes for them.

    Attributes:
        is_active: whether module calls are intercepted in the current step.
        call_outside_compiler: the result of `_outside_compiler`, stored because Dynamo warns about cached functions.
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
        self._owner = Owner(division, ledger, self._discard_step_time, log, self._give_up)
        self._helper = Helper(ledger, self._note_failure)
        self._placeholder_outputs = StandInOutputs()
        self._partners: list[Partner] = []
        self._call_partners: Sequence[Partner] = ()
        self._failures: dict[tuple[int, str], NotDivisibleError] = {}
        self._split_errors: list[tuple[str, NotDivisibleError]] = []
        self._is_owner = self._could_split = self._is_undecided = self._is_in_call = False
        self._failed_connections = 0
        self.guard = PartGuard()
        self.sums = DelayedSums()
        self.is_active = False
        self.call_outside_compiler: Any = None

    # ---- one step

    def end_step(self) -> None:
        """Stop offloading samples if no module could be split in the last step. Log a message if only some could."""
        errors, self._split_errors = self._split_errors, []
        could_split, self._could_split = self._could_split, False
        is_undecided, self._is_undecided = self._is_undecided, False
        if not errors or (is_undecided and not could_split):
            return
        name, error = errors[0]
        reason = f"{f'the module {name}' if name else 'the model'} {error}"
        if could_split:
            self._log(f"batches: load balancing applies to only some modules, because {reason}")
        else:
            self._division.request_equal_split(reason, all(one.allows_batches for _, one in errors))

    def begin_other_model(self) -> None:
        """Reset the sample-independence check's results and time budget, because the script built another model."""
        self.end_step()
        self._owner.verdicts = Verdicts(self._discard_step_time)

    def begin_step(self, step: int, is_member: bool, follows_plan: bool) -> None:
        """Connect to the ranks with which this rank exchanges samples. `follows_plan` is False in a replayed step."""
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
            self._partners = [self._connect_to_partner(transfer, step) for transfer in transfers]
        except OSError as error:
            self._give_up(error)
        self._helper.begin_step([] if self._is_owner else self._partners, recomputes=rank in plan.recomputing)

    def _connect_to_partner(self, transfer: Transfer, step: int) -> Partner:
        ranks, links = self._ranks, self._links
        rank = transfer.helper if self._is_owner else transfer.owner
        known = links.to_helpers if self._is_owner else links.from_owners
        member, status = self._group.members.get(rank), ranks.status(rank)
        generation = member.generation if member is not None else None
        process = rank, (status.generation if status else 0) if generation is None else generation
        partner = functools.partial(Partner, ranks, known, process, step, transfer.units / self._division.plan.units)

        def is_connected() -> bool:
            return process in known and not known[process].is_closed

        def is_ready() -> bool:
            is_there = links.is_listening(*process) if self._is_owner else is_connected()
            return is_there or not partner().is_alive() or time.monotonic() > deadline

        if not is_connected():
            deadline = time.monotonic() + _CONNECT_TIMEOUT_S
            self._discard_step_time()
            with ranks.waiting():
                ranks.wait(is_ready)
            can_connect = self._is_owner and links.is_listening(*process)
            if can_connect and (error := links.connect(*process)) and partner().is_alive():
                self._note_connection_error(rank, error)
        return partner()

    def _note_connection_error(self, rank: int, error: str) -> None:
        self._failed_connections += 1
        if self._failed_connections >= _MAX_FAILED_CONNECTIONS:  # a single error may just mean that the helper failed
            self._division.request_equal_split(f"rank {self._ranks.rank} cannot connect to rank {rank} ({error})")

    def note_operation(self) -> None:
        """Count a collective for each partner rank, to detect when the two ranks' scripts make different calls."""
        for partner in self._partners:
            partner.note_operation()

    def while_waiting(self) -> None:
        """Tell the partner ranks that this rank is blocked in a collective, to avoid a deadlock."""
        for partner in self._partners:
            partner.tell_of_wait()

    def _discard_step_time(self) -> None:
        self._clock.is_timed = False

    def _note_failure(self, error: BaseException) -> None:
        """Handle an error in computing offloaded samples: switch to recomputation, or disable load balancing."""
        self._discard_step_time()
        if is_out_of_memory(error) and self._helper.recomputes:
            self._division.request_equal_split(f"rank {self._ranks.rank} has no memory for additional samples")
        elif is_out_of_memory(error):
            self._division.note_room(0.0)
        elif not isinstance(error, NotDivisibleError):  # the owner rank's next independence check will find that error
            self._give_up(error)

    def _give_up(self, error: BaseException) -> None:
        """Disable load balancing after an exception that has not affected any gradient."""
        self._discard_step_time()
        self._division.request_equal_split(self.describe_failure(error))
        for partner in self._partners:
            partner.give_up()

    def describe_failure(self, error: BaseException) -> str:
        return f"computing another rank's samples has failed on rank {self._ranks.rank} ({describe_error(error)})"

    def lacks_memory(self) -> str | None:
        """After an out-of-memory error, mark this rank as short of memory if it was computing offloaded samples.

        Return the reason to disable load balancing, "" if recomputing activations may suffice, or None if this rank was
        not computing offloaded samples.
        """
        if self._is_owner or not self._partners:
            return None
        self._division.plan.short_of_memory.add(self._ranks.rank)
        return f"rank {self._ranks.rank} has no memory for additional samples" if self._helper.recomputes else ""

    # ---- forward passes

    @contextlib.contextmanager
    def taking_calls(self, model: DDPModel, with_children: bool = False) -> Iterator[None]:
        """Intercept the model's `forward` in this context, and optionally that of its large submodules."""
        modules = [("", model.module), *(_large_children(model, "", model.module) if with_children else ())]
        with self._intercepting(model, modules if self.is_active else [], self._partners):
            yield

    @contextlib.contextmanager
    def _intercepting(
        self, model: DDPModel, modules: Sequence[tuple[str, nn.Module]], partners: Sequence[Partner]
    ) -> Iterator[None]:
        """Replace the modules' `forward`, but only temporarily, so that the script can copy, save and export them."""
        new = [(name, one) for name, one in modules if not isinstance(one.forward, TakenMethod)]
        earlier = [vars(one).get("forward") for _, one in new]
        for name, one in new:
            vars(one)["forward"] = TakenMethod.of(one.forward, _intercept_call, self, model, name, one)
        self.call_outside_compiler = _outside_compiler()
        before = self._call_partners, self._is_in_call
        self._call_partners, self._is_in_call = partners, False
        try:
            yield
        finally:
            self._call_partners, self._is_in_call = before
            for (_, one), forward in zip(new, earlier, strict=True):
                vars(one).pop("forward", None)
                vars(one).update({} if forward is None else {"forward": forward})

    @property
    def leaves_calls(self) -> bool:
        """Whether the current module call is nested in an intercepted call, and so must run unmodified."""
        return self._is_in_call or self.guard.is_in_part

    def call(self, call: Computation, inputs: Inputs) -> Any:
        """Run an intercepted call as an owner or helper rank, and return the output for the script's own batch."""
        # Do not split inside activation checkpointing, which reruns the call and expects the same autograd graph.
        if not torch.is_grad_enabled() or torch._C._autograd._top_saved_tensors_default_hooks(False) is not None:
            return call.run(inputs)
        self._is_in_call = True
        try:
            with self._unwatched:
                return self._call_as_owner(call, inputs) if self._is_owner else self._call_as_helper(call, inputs)
        finally:
            self._is_in_call = False

    def _call_as_owner(self, call: Computation, inputs: Inputs) -> Any:
        helpers, division, error = self._call_partners, self._division, self._failures.get(call.key)
        is_worth_splitting = division.is_fixed or any(helper.is_in_step for helper in helpers)
        if error is None and is_worth_splitting and division.allows_rows:
            try:
                run = self._owner.prepare(call, inputs, helpers, place_of(sys._getframe()))
            except NotDivisibleError as found:
                error = self._failures[call.key] = NotDivisibleError(str(found), found.allows_batches)
            except Exception as failure:
                self._give_up(failure)
            else:
                self._could_split |= run is not None
                self._is_undecided |= run is None
                if run is not None:
                    return run()
        descends = error is not None and not (error.allows_batches and division.can_move_batches)
        if error is not None:
            self._split_errors.append((call.name, error))
        for helper in helpers:
            helper.send(kinds.NO_ROWS, (call.key, descends))
        return self._run_children(call, inputs, helpers) if descends else call.run(inputs)

    def _call_as_helper(self, call: Computation, inputs: Inputs) -> Any:
        is_extra_worker = self._ranks.is_extra_worker
        if self._call_partners and self._helper.expects_rows(call) and not is_extra_worker:
            output = call.run(inputs)
            for owner in self._call_partners:
                if self._serve(call, owner):
                    owner.give_up()  # too late to split the submodules, because this rank has already run them
            return output
        if descending := [owner for owner in self._call_partners if self._serve(call, owner)]:
            return self._run_children(call, inputs, descending)
        return self._placeholder_outputs.output(call, inputs) if is_extra_worker else call.run(inputs)

    def _serve(self, call: Computation, owner: Partner) -> bool:
        try:
            return self._helper.serve(call, owner)
        except MovedWorkError:
            raise
        except Exception as error:
            self._give_up(error)
            return False

    def _run_children(self, call: Computation, inputs: Inputs, partners: Sequence[Partner]) -> Any:
        with self._intercepting(call.model, _large_children(call.model, call.name, call.module), partners):
            return call.run(inputs)

    # ---- backward passes

    def backward(self, run: Callable[[], None], roots: Sequence[Tensor], is_usual: bool) -> None:
        """Run the script's backward pass, and those of the samples that this rank has computed for other ranks."""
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
        self._links.close()


def _intercept_call(
    rows: MovedRows, model: DDPModel, name: str, module: nn.Module, forward: Any, /, *arguments: Any, **options: Any
) -> Any:
    if rows.leaves_calls:
        return forward(*arguments, **options)
    return rows.call_outside_compiler(rows, model, name, module, forward, (arguments, options))


@functools.cache
def _outside_compiler() -> Any:
    """Return a dispatcher that `torch.compile` does not trace. Only the module's own forward passes stay compiled."""

    def call(rows: MovedRows, model: DDPModel, name: str, module: nn.Module, forward: Any, inputs: Inputs) -> Any:
        compiler = set_eval_frame(None)
        try:
            return rows.call(Computation(model, name, module, forward, compiler, rows.guard), inputs)
        finally:
            set_eval_frame(compiler)

    return torch.compiler.disable(call, recursive=False)  # type: ignore[no-untyped-call, unused-ignore]


def _large_children(model: DDPModel, prefix: str, module: nn.Module) -> list[tuple[str, nn.Module]]:
    """Return a module's large submodules with their qualified names, descending into containers like `ModuleList`."""
    least = _MIN_PARAMETER_FRACTION * sum(one.numel() for one in model.parameters)
    found: list[tuple[str, nn.Module]] = []
    for key, child in getattr(module, "_orig_mod", module).named_children():
        name = f"{prefix}.{key}".lstrip(".")
        if sum(one.numel() for one in child.parameters()) >= least:
            found += (
                _large_children(model, name, child) if type(child).forward is nn.Module.forward else [(name, child)]
            )
    return found
