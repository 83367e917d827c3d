"""Follows the loop of a script that trains with `balanced_sync`. docs/inside.md has the diagram.

DDP stays torch's own, and all ranks make the same steps. So the script's counters, schedules, evaluations and
checkpoints need no help. A *step* begins with the first forward pass after an update: there the state is at rest.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum, auto
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.configs.support.errors import UserError
from gosgd.gossip.devices.out_of_memory import is_out_of_memory
from gosgd.gossip.membership.member import Finish
from gosgd.gossip.synchronous.split import SplitOption
from gosgd.trainers.user_scripts.call_places import RoutineUses, is_trainers_own, place_of
from gosgd.trainers.user_scripts.collectives.call import CPU, Call, Needs
from gosgd.trainers.user_scripts.collectives.operations import GroupState, ScriptWork, Situation
from gosgd.trainers.user_scripts.collectives.roll_call import LostRankError
from gosgd.trainers.user_scripts.division.by_samples import DivisionBySamples
from gosgd.trainers.user_scripts.division.divided_pass import DividedPass
from gosgd.trainers.user_scripts.local_steps.loader_pass import LoaderPass
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import END, START, Position
from gosgd.trainers.user_scripts.recovery.catch_up import NEVER, CatchUp, Help
from gosgd.trainers.user_scripts.recovery.replay import Replay
from gosgd.trainers.user_scripts.recovery.script_state import ScriptState, can_be_sent
from gosgd.trainers.user_scripts.recovery.snapshots import Snapshot
from gosgd.trainers.user_scripts.recovery.stand_in_batches import StandInBatches
from gosgd.trainers.user_scripts.synchronous.models import DDPModel
from gosgd.trainers.user_scripts.synchronous.reports import Account, Report
from gosgd.trainers.user_scripts.synchronous.run_records import BalancedRun, Saved
from gosgd.trainers.user_scripts.synchronous.step_clock import StepClock
from gosgd.trainers.user_scripts.synchronous.step_group import GradientLostError, Seat, StepGroup, sum_of

_log = logging.getLogger("gosgd")

_LOOK_S = 0.05
_SLOW_LINK = 1 / 3
_ADVICE_TO_JOIN = "start the job with --exchange method=gosgd"


class Role(Enum):
    """What the steps of this process do. docs/inside.md has the diagram."""

    STARTS = auto()
    """It has made no forward pass through DDP."""
    RESUMES = auto()
    """All ranks repeat the script together, without effect, up to the checkpoint of the run."""
    TRAINS = auto()
    REPEATS = auto()
    """It is behind the members, and skips the work of its steps."""
    SHADOWS = auto()
    """The members wait for it in an operation of the script. It makes this step with their weights, without effect."""
    PLAIN = auto()
    """The script does something that gosgd cannot follow, and runs as under torchrun."""


class BalancedTraining:
    """The training of one process. The replaced functions call its methods in the order in which they stand here.

    Attributes:
        models: those in DDP, by the ids of their modules.
        steps: the updates that the weights contain.
        hook_model: the model whose communication hook is running.
        own_checkpoint: the position at which the file was written that this restarted script has loaded.
        stop_is_asked: whether this process has got a stop signal.
    """

    def __init__(self, ranks: Ranks, split: SplitOption, run: BalancedRun) -> None:
        self._ranks = ranks
        self._run = run
        self.role = Role.STARTS
        self.models: dict[int, DDPModel] = {}
        self.division = DivisionBySamples(ranks, split)
        self.division.loss_scale = lambda: self.state.loss_scale()
        self.replay = Replay()
        self._group = StepGroup(ranks, self._report, self._note_loss, self._note_lost_gradient)
        self._help = Help(ranks, self._group)
        self._catch_up = CatchUp(ranks, run.read_snapshot)
        self._account = Account()
        self._uses = RoutineUses(2)
        self._state: ScriptState | None = None
        self._saved: Saved | None = None
        self._clock = StepClock()
        self._step = _Step(START, has_updated=True)
        self._first_place = 0
        self._model_count = 0
        self._due = Report()
        self._stand_ins = StandInBatches(lambda: self.division.batches, self._is_far, self._smallest_size)
        self._look_at = 0.0
        self._resumed_at: int | None = None
        self.steps = 0
        self.hook_model: DDPModel | None = None
        self.on_plain: Callable[[], None] = lambda: None
        self.is_in_backward = False
        self.has_updated_without_ddp = False
        self.own_checkpoint: Position | None = None
        self.stop_is_asked = False
        ranks.waiting = self._clock.paused
        self._is_behind = ranks.own.earlier > START or ranks.is_guest
        if self._is_behind:
            ranks.behind_until = NEVER

    @property
    def is_member(self) -> bool:
        """Whether this process takes part in the sums."""
        return self.role in (Role.TRAINS, Role.RESUMES)

    @property
    def is_outside_steps(self) -> bool:
        """Whether a member evaluates or saves, or has left its loop. A restart would repeat an error there."""
        return self.role is Role.TRAINS and self.steps > 0 and not self._step.is_in_step

    @property
    def is_plain(self) -> bool:
        """Whether the script runs as under torchrun."""
        return self.role is Role.PLAIN

    @property
    def follows(self) -> bool:
        """Whether the training has begun, and gosgd has a part in it."""
        return self.role not in (Role.STARTS, Role.PLAIN)

    @property
    def weight(self) -> float:
        """The factor that the gradient of the last backward pass has got."""
        return self._step.weight

    @property
    def state(self) -> ScriptState:
        """The state of the present models."""
        if self._state is None:
            self._state = ScriptState([model.module for model in self.models.values()])
        return self._state

    # ---- models

    def add_model(self, ddp: Any, group: GroupState) -> None:
        """Follow a new DDP, and forget those that the script has dropped."""
        self.models = {key: one for key, one in self.models.items() if one.ddp() is not None}
        self.models[id(ddp.module)] = DDPModel(self._model_count, ddp, group.name)
        if not self._model_count and (saved := self._run.read()) is not None:  # before the first batch is drawn
            self._saved = saved
            self.division.object(saved.obstacle)
            self.division.agreed.limits, self._resumed_at = saved.limits, saved.steps
        self._model_count += 1
        self.has_updated_without_ddp = False
        if self._state is not None:
            self._state, self._first_place = None, 0
            self._stand_ins.forget()
            self._step.has_updated = True
            self.division.begin_other_model()
            self.replay.end()
        self._group.device = ddp.device if group.uses_gpus else CPU
        self._group.timeout_s, self._group.options = group.timeout_s, group.options
        if self._model_count == 1 and not self._is_behind:
            self._group.connect_founders()
        self._read_buckets(self.models[id(ddp.module)])
        self._clock.measure_on(ddp.device)
        batch_norms = (one for one in ddp.module.modules() if isinstance(one, nn.modules.batchnorm._BatchNorm))
        self.division.has_batch_norm |= any(one.training for one in batch_norms)

    def _read_buckets(self, model: DDPModel) -> None:
        if self._group.device != CPU and (ddp := model.ddp()) is not None:
            model.restoration.read_layout(ddp)

    def become_plain(self, why: str) -> None:
        """Leave the rest of the script to torch. All ranks call this at the same place."""
        if self.role is Role.PLAIN:
            return
        if self._ranks.is_guest:
            raise UserError(f"a worker cannot join this job, because {why}; {_ADVICE_TO_JOIN}")
        if self.role in (Role.REPEATS, Role.SHADOWS, Role.RESUMES):
            raise LostRankError(f"rank {self._ranks.rank} cannot repeat its earlier steps, because {why}")
        if self.role is Role.STARTS:
            self._group.close()  # its communicator would only take memory
        self.division.object(why, is_shown=False)
        self.role, self._saved = Role.PLAIN, None
        self._run.mark_plain(why)
        self.on_plain()

    # ---- loaders

    def new_pass(self, sampler: Any, samples: int | None, dataset: Any, frame: FrameType) -> DividedPass:
        """Return the iterator over the batch sampler of a loader."""
        loader_pass = DividedPass(sampler, samples, dataset, self._ranks, place_of(frame))
        loader_pass.on_first_draw = self._begin_pass
        self._stand_ins.follow(loader_pass)
        return loader_pass

    def _begin_pass(self, loader_pass: Any) -> None:
        is_new_founder = self.role is Role.STARTS and not self._ranks.repeats
        is_training = bool(self.models) and all(one.module.training for one in self.models.values())
        self.division.begin_pass(loader_pass, may_be_first=is_new_founder and is_training)

    def _is_far(self) -> bool:
        if self._saved is not None and self.role is Role.RESUMES:
            return self._saved.snapshot.position.step - self._ranks.own.position.step > self._lead
        return self.role is Role.REPEATS and not self._catch_up.is_near

    @property
    def _lead(self) -> int:
        """The distance of positions over which the loop may hold its batches."""
        return 4 * self.division.batches.longest_queue + 8

    def _smallest_size(self) -> int:
        return int(self._ranks.board.get("smallest-part") or 0) if self.role is Role.REPEATS else 0

    def finish_pass(self, loader_pass: LoaderPass) -> None:
        """Take note that a loop has got all batches. After an epoch a script may read its model in any way."""
        current = self.division.batches.current
        self.division.check_dropped_batches()
        if self.follows and loader_pass is current and not current.waiting:
            self._show_model()

    # ---- one step

    def before_forward(self, model: DDPModel, inputs: Any, frame: FrameType) -> Any:
        """Return the output of a forward pass with gradients if it can be skipped, and otherwise None."""
        step = self._step
        if step.is_in_further_batch:
            step.is_in_forward = True
            return None
        self._check_membership()
        begins_step = step.has_updated and not step.forwarded and self._is_first_place(frame)
        if not step.forwarded:
            self.division.begin_batch(inputs, begins_step, model.parameters, self.role is Role.TRAINS)
        else:
            self.division.continue_batch()
        if begins_step:
            self._begin_step()
            step = self._step
        model.is_used = True
        step.skips_work &= model.is_warm
        step.forwarded.append(model)
        is_skipped = step.skips_work and self._stand_ins.is_any_batch
        output = self.replay.output(model.number, inputs) if is_skipped else None
        step.is_in_forward = output is None
        if step.skips_work and output is None:
            model.pause_sync()  # DDP would otherwise expect the backward pass, and sum the next one
        return output

    def _is_first_place(self, frame: FrameType) -> bool:
        """Return whether a step can begin here. With several models, an earlier forward pass may still be needed."""
        if len(self.models) == 1:
            return True
        self._first_place = self._first_place or place_of(frame)
        return self._first_place == place_of(frame)

    def after_forward(self, model: DDPModel, inputs: Any, output: Any) -> None:
        """Take note of the end of a real forward pass. `output` is None after an error."""
        self._step.is_in_forward = False
        model.resume_sync()
        self._read_buckets(model)
        if self.role in (Role.REPEATS, Role.RESUMES) and output is not None and self._stand_ins.is_any_batch:
            self.replay.keep(model.number, inputs, output)

    def backward(self, loss: Tensor | None, run: Callable[[float], None]) -> None:
        """Make a backward pass.

        Args:
            loss: None if the pass does not begin at a single tensor.
            run: makes the real one, with a factor for the loss.
        """
        step, group = self._step, self._group
        step.summed = []
        if step.is_in_further_batch:
            self._run_backward(run)
            return
        if step.skips_work and step.forwarded:
            self.replay.backward(parameter for model in step.forwarded for parameter in model.parameters)
        else:
            is_weighted = self.role is Role.TRAINS and step.forwarded
            step.weight = self.division.weight_of_loss(loss, group.members, group.gather) if is_weighted else 1.0
            self._run_backward(run)
        if not step.forwarded and not step.summed:  # it has not gone through DDP
            return
        if not step.forwarded:
            self.division.require_equal_parts("the loop makes several backward passes for one forward pass")
        self.replay.is_possible &= bool(step.forwarded) and not step.is_in_forward
        for model in step.summed:
            model.syncs += 1
        self._end_batch()
        if step.summed and self.role is Role.TRAINS:
            self._read_reports()

    def _run_backward(self, run: Callable[[float], None]) -> None:
        self.is_in_backward = True
        try:
            run(self._step.weight)
        except GradientLostError as error:  # the script must not catch it, and go on with this gradient
            self._run.start_all_again(self._save_to_start_again(str(error)))
        finally:
            self.is_in_backward = False

    def _end_batch(self) -> None:
        step = self._step
        step.forwarded, step.has_updated, step.is_in_step = [], False, True
        self._clock.batches += 1
        self._move_to(self._ranks.own.position.step // 2 * 2 + 2)
        self._check_membership()

    def skip_batch(self) -> None:
        """Count a batch of this rank that another one computes."""
        self.division.batches.begin(None, begins_step=False, checks=False)
        self._end_batch()

    @contextlib.contextmanager
    def further_batch(self) -> Iterator[None]:
        """Let the passes in a block be those of another rank's batch, which that rank counts."""
        self._step.is_in_further_batch = True
        try:
            yield
        finally:
            self._step.is_in_further_batch = False

    def values_of_members(self, own: Any) -> list[Any]:
        """Return a small value of each member."""
        return self._group.gather(own)

    def sum_gradients(self, model: DDPModel, call: Call) -> ScriptWork:
        """Begin an all-reduce of DDP or of its communication hook."""
        step = self._step
        if model not in step.summed:
            step.summed.append(model)
            step.with_own_buffers.append(model)
            # The job may have been restarted because this step ran out of memory beside the backups. So it runs without
            # them, and its peak then decides whether later steps have room.
            model.restoration.begin_pass(may_back_up=self.steps != self._resumed_at)
        prepare_restore = functools.partial(model.restoration.prepare, call, is_of_hook=self.hook_model is not None)
        work = self._group.begin(call, model.defers, prepare_restore)
        if not model.defers:
            self._finish_sums()
        elif not step.is_finish_queued:  # DDP queues its own wait after its last all-reduce, and so behind this one
            step.is_finish_queued = True
            torch.autograd.Variable._execution_engine.queue_callback(self._finish_sums)
        return work

    def _finish_sums(self) -> None:
        step = self._step
        step.is_finish_queued = False
        # The buffers go last, so that their copy takes no memory beside the activations.
        models, step.with_own_buffers = step.with_own_buffers, []
        deliveries = [deliver for model in models for deliver in model.begin_to_sync_buffers(self._group)]
        self._group.finish()
        for deliver in deliveries:
            deliver()

    def _report(self) -> bytes:
        rank, generation = self._help.applicant or (-1, 0)
        report = Report(self._clock.seconds(), applicant=rank, generation=generation, stops=self.stop_is_asked)
        return self.division.complete(report, self._group.members).encode()

    def _read_reports(self) -> None:
        reports = {rank: Report.decode(data) for rank, data in self._group.reports.items()}
        step_s, batches, is_timed = self._clock.restart()
        if is_timed:
            self._account.add(reports, step_s, self.division.samples_of_step(batches), self._ranks.size)
        self.division.decide(reports, batches)
        applying = next((one for one in reports.values() if one.applicant >= 0), self._due)
        self._due = applying._replace(stops=self._due.stops or any(one.stops for one in reports.values()))

    def before_update(self, optimizer: Optimizer) -> None:
        """Take note that an optimizer has its gradients, and keep it from changing weights that are not the job's."""
        if self.role is Role.STARTS and not self.models:
            self.has_updated_without_ddp = True
        if not self.follows:
            return
        is_new = optimizer not in self.state.optimizers.values()
        if not self.state.add_optimizer(optimizer):
            return
        if is_new and self.state.has_own_parameters(optimizer):
            self.division.require_equal_parts("the optimizer also trains tensors that are not in DDP")
        self._step.is_updating = True
        if self.role is not Role.TRAINS:
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    parameter.grad = None

    def after_update(self, optimizer: Optimizer, is_complete: bool = True) -> None:
        """Take note that the step of an optimizer has ended, or is about to call its closure."""
        was_updating, self._step.is_updating = self._step.is_updating, False
        if was_updating and is_complete:
            if self.steps < 2 and not can_be_sent(optimizer):
                self.become_plain(f"the state of {type(optimizer).__name__} cannot be sent to a restarted worker")
            self.count_update()

    def count_update(self) -> None:
        """Count the first update after a backward pass, also if a `GradScaler` has skipped it."""
        step, position = self._step, self._ranks.own.position
        if step.has_updated or position.step == 0:
            return
        step.has_updated = True
        self.steps += 1
        self._move_to(position.step + 1)
        position = self._ranks.own.position
        if self._saved is not None and not self._saved.is_at_step and position >= self._saved.snapshot.position:
            step.is_last_repeated = True  # a second optimizer may follow, and has to be skipped too
            self._load_saved(self._saved, with_schedules=False)
            self._show_files_and_output()
        elif self.role is Role.REPEATS and position == self._catch_up.end:
            self._take_state(self._catch_up.final_state().state, with_schedules=False)

    def _move_to(self, step: int) -> None:
        self._ranks.own.position = Position(1, 0, step)
        if self.role is not Role.TRAINS:
            self._show_files_and_output()

    # ---- the beginning of a step

    def _begin_step(self) -> None:
        if self.role is Role.STARTS:
            self._begin()
        self._step = _Step(self._ranks.own.position, has_updated=False)
        self._step.is_in_forward = True
        for model in self.models.values():
            model.rebuild_buckets()
        self._check_membership()
        if self.role in (Role.REPEATS, Role.SHADOWS):
            self._approach()
        if self._saved is not None and self._ranks.own.position >= self._saved.snapshot.position:
            self._load_saved(self._saved, with_schedules=self._saved.is_at_step)
            self.steps, self._saved = self._saved.steps, None
            self._become_member()
        if self.role is Role.TRAINS:
            self._serve_between_steps()
        if self.is_member:
            self._ranks.own.met = self._ranks.own.position
        is_warm = all(one.is_warm for one in self.models.values() if one.is_used)
        self._step.skips_work = self.role in (Role.REPEATS, Role.RESUMES) and is_warm and self.replay.is_possible
        self._ranks.announce()
        if self.role is Role.TRAINS:
            is_cut = bool(self.division.whole_batches.agreed.counts and self.division.batches.cut_sizes)
            self.division.whole_batches.move(self._group.members, self._group.gather_bytes, is_cut)
            self._check_membership()

    def _begin(self) -> None:
        """Begin the training: as a founder, from the checkpoint of the run, or behind the others."""
        ranks, own = self._ranks, self._ranks.own
        self._run.begin()
        self.state.weight_bytes()  # it has to see the models before they change
        is_behind = self._is_behind
        own.position = Position(1, 0, 0)
        if is_behind:
            own.position = self.own_checkpoint or self._catch_up.position_of_weights(self.state)
        else:
            self._help.note_weights(self.state)
        self.role = Role.REPEATS if is_behind else Role.TRAINS
        saved, self._saved = self._saved, None
        if not is_behind:
            self._group.members = dict.fromkeys(range(ranks.size), Seat(None))
            self._account.deaths.update(self._run.earlier_deaths())
            own.in_exchange = own.in_step = True
            ranks.announce()
            self._resume(saved)
        self._run.take_signals()
        self._show_files_and_output()

    def _resume(self, saved: Saved | None) -> None:
        """Agree on the checkpoint to continue from. Hosts with a run directory of their own may have older ones."""
        own = 0 if saved is None else saved.snapshot.position.step
        found = self._group.gather((own, saved is not None and self._run.has_own_checkpoint))
        newest = max((step for step, _ in found), default=0)
        if not newest or any(has_own for _, has_own in found):
            self._run.forget_evaluated()
            return
        if saved is None or own < newest:
            self._group.leave()
            return
        self._run.check_ranks(saved)
        self.role, self._saved = Role.RESUMES, saved
        self.state.write({"weights": saved.snapshot.state["weights"]}, with_schedules=False)
        self._run.say(
            f"the script repeats {saved.steps:,} steps without their work, and continues from {self._run.path}; what it"
            " adds up from their losses is not exact"
        )

    def _approach(self) -> None:
        """Wait if this process has reached the members, and take what they send."""
        ranks = self._ranks
        if ranks.is_guest and (obstacle := self.division.obstacle or ranks.board.get("equal-parts")):
            why = obstacle if isinstance(obstacle, str) else obstacle.decode()
            raise UserError(f"a further worker would get no samples, because {why}; {_ADVICE_TO_JOIN}")
        used = [one for one in self.models.values() if one.is_used]
        snapshot = self._catch_up.begin_step(bool(used) and all(one.is_warm for one in used), self._lead)
        self.role = Role.REPEATS if snapshot is None else Role.SHADOWS
        if snapshot is None:
            return
        self._take_state(snapshot.state, with_schedules=snapshot.membership is not None)
        if snapshot.membership is not None:
            warm, self.steps, self._group.members, self._group.commits, self._account, division = snapshot.membership
            if not warm <= {one.number for one in used}:
                raise LostRankError(f"the restarted rank {ranks.rank} has not used all models that the others have")
            self.division.load(division)
            self._become_member()
            self._run.say(
                f"rank {ranks.rank} trains from step {self.steps} on, with the state of the others; what the script has"
                " added up from the losses of its earlier steps is not exact"
            )

    def _membership(self) -> tuple[Any, ...]:
        warm = {one.number for one in self.models.values() if one.syncs}
        return warm, self.steps, self._group.members, self._group.commits, self._account, self.division.state()

    def _become_member(self) -> None:
        ranks, own = self._ranks, self._ranks.own
        self.role, self._due = Role.TRAINS, Report()
        self._stand_ins.forget()
        self.replay.end()
        self._clock.restart(is_timed=False)
        ranks.behind_until = START
        own.earlier = min(own.earlier, own.position)
        own.wants, own.in_exchange, own.in_step = None, True, not ranks.is_guest
        self._show_files_and_output()

    def _check_membership(self) -> None:
        if self.is_member and not self._group.members:
            _log.warning("rank %d was left behind at step %d, and catches up", self._ranks.rank, self.steps)
            self.role, self._saved = Role.REPEATS, None
            own = self._ranks.own
            own.in_exchange = own.in_step = False
            self._ranks.behind_until = NEVER
            self._ranks.announce()

    def _serve_between_steps(self) -> None:
        """Do what needs the state at rest: admit a process, write the metrics and the checkpoint, stop."""
        due, self._due = self._due, Report()
        rank, members = int(due.applicant), self._group.members
        if rank >= 0 and rank not in members:
            self._clock.is_timed = False
            self._step.is_admitting = True
            self._help.admit(rank, int(due.generation), self.state, self._membership)
            self._step.is_admitting = False
        if time.monotonic() >= self._look_at:
            self._look()
            self._help.answer(self.state, is_waiting=False)
            self._check_membership()
            if self._account.link_fraction > _SLOW_LINK:
                advice = "on a slow link, --exchange method=async_diloco needs far fewer bytes"
                self._run.say(f"the all-reduce takes {self._account.link_fraction:.0%} of a step; {advice}", key="link")
        self._run.count_step(self.steps, self._account)
        stops = bool(due.stops) and self.stop_is_asked
        if stops or self._run.is_checkpoint_due:
            self._clock.is_timed = False
            has_saved = self._save(is_at_step=True)
            if stops:
                self._group.leave()
                self._run.stop(has_saved)
        if due.stops:  # a sum in place that began without the leaving rank might destroy this one's gradient
            self._group.expect_departure()

    def _look(self) -> None:
        self._look_at = time.monotonic() + _LOOK_S
        self._help.look()

    def _note_loss(self, rank: int) -> None:
        self._run.end_if_all_start_again()
        self._clock.is_timed = False
        status = self._ranks.status(rank)
        if (status is None or not status.ended) and not self._run.has_stopped:
            self._account.deaths[rank] += 1
            if rank < self._ranks.size:
                is_equal = self.division.agreed.is_equal
                what = "every step lacks them until it is back" if is_equal else "the others take over"
                self._run.say(f"step {self.steps} lacks the samples of rank {rank}; {what}")
        elif rank < self._ranks.size and self._catch_up.end != NEVER:
            raise LostRankError(
                f"the script has ended on rank {rank} after {self.steps} steps, while this rank trains on; if its loop"
                " ends by a count of its own samples, use --steps equal"
            )

    def _note_lost_gradient(self, missing: Sequence[int]) -> None:
        ranks = self._ranks
        cause = "its GPU has no room for a backup of the gradient during the all-reduce"
        will_return = bool(missing) and not any(ranks.is_lost(rank, ranks.status(rank)) for rank in missing)
        if will_return and self.is_in_backward and self._run.can_start_all_again:
            raise GradientLostError(f"rank {ranks.rank} has lost its gradient with another rank, because {cause}")
        self._run.say(f"step {self.steps} lacks the gradient of rank {ranks.rank}, because {cause}", logging.WARNING)

    def _load_saved(self, saved: Saved, with_schedules: bool) -> None:
        if other := self.state.difference(saved.snapshot.state):
            raise UserError(f"got a model with {other}, expected the one in {self._run.path}; start a new run")
        self._take_state(saved.snapshot.state, with_schedules)

    def _take_state(self, state: Mapping[str, Any], with_schedules: bool) -> None:
        self.replay.end()  # its outputs are those of other weights, and the optimizer's state needs its memory
        self.state.write(state, with_schedules)

    def _save(self, is_at_step: bool, is_own: bool = False, is_final: bool = False) -> bool:
        """Write the checkpoint. Before the update of a step, that is the state of the step's beginning."""
        own, division = self._ranks.own, self.division
        position = own.position if self._step.has_updated else self._step.began_at

        def read() -> Saved:
            snapshot = Snapshot(position, self.state.read(is_whole=True))
            obstacle, limits, reached = division.obstacle, division.agreed.limits, self._help.steps_of_missing()
            return Saved(snapshot, self._ranks.size, self.steps, is_at_step, obstacle, limits, reached)

        return self._run.save(position, read, list if is_final else self._help.all_kept, is_own)

    @property
    def repeats_earlier_job(self) -> bool:
        """Whether this rank has done all that the script does here, in the job that this one resumes."""
        ranks = self._ranks
        reached = self._saved.reached.get(ranks.rank, END) if self._saved is not None else END
        return self._is_before_checkpoint and ranks.own.position.step < reached

    @property
    def _is_before_checkpoint(self) -> bool:
        return self.role is Role.RESUMES and not self._step.is_last_repeated

    def _show_files_and_output(self) -> None:
        ranks = self._ranks
        self.replay.hide_output(self.repeats_earlier_job or ranks.own.position < ranks.own.earlier)
        ranks.on_announcement()

    # ---- other uses of the models, and collective operations

    def before_use(self, module: nn.Module | None, frame: FrameType) -> None:
        """Take note that the script evaluates, saves or loads a module, or with None any object."""
        self.division.check_dropped_batches()
        if not self.follows or self._step.is_in_forward or (module is not None and id(module) not in self.models):
            return
        if not self._uses.is_routine(frame, self.steps):
            self._clock.is_timed = False
            if not self._show_model():
                line = "the resumed script repeats earlier evaluations with newer weights, so its best one may be wrong"
                self._run.say(line, logging.WARNING, key="newer-weights")
            if module is None and self._catch_up.has_newer_state and not self.is_member:
                line = f"the restarted rank {self._ranks.rank} saves its file of step {self.steps} with later weights"
                self._run.say(line, logging.WARNING, key=f"later-weights-{self._ranks.rank}-{self.steps}")

    def _show_model(self) -> bool:
        """Let a script that repeats its steps see the model that the job has had here.

        Returns:
            False if an earlier job has not kept it.
        """
        self._step.is_in_step = False
        if self._is_before_checkpoint:
            earlier = self._run.read_evaluated(self._ranks.own.position)
            if earlier is None:
                return False
            self._take_state(earlier.state, with_schedules=False)
        if self.is_member:
            self._help.keep(self.state)
        else:
            for snapshot in self._catch_up.states_for_use():
                self._take_state(snapshot.state, with_schedules=False)
        return True

    def operation_of_ddp(self, group: GroupState, call: Call) -> ScriptWork | None:
        """Begin an operation if it is one of DDP's own, and otherwise return None."""
        if not self.follows:
            return None
        model = self.hook_model or next((one for one in self.models.values() if one.group == group.name), None)
        if model is not None and call.name == "all_reduce" and self.is_in_backward:
            return self.sum_gradients(model, call)
        if model is not None and call.name == "broadcast" and self._step.is_in_forward:
            model.agree_on_buckets(call, self._ranks, self._group, self._catch_up.has_members)
            return ScriptWork(call)
        return None

    def situation_of(self, call: Call, frame: FrameType) -> Situation | None:
        """Return where the script calls a collective operation, or None if the other ranks are at other batches."""
        step = self._step
        if step.is_updating:
            self.become_plain(f"its optimizer calls torch.distributed.{call.name}")
        self.division.check_dropped_batches()
        if self.role is Role.TRAINS and call.needs is Needs.ALL and step.has_updated:
            self.division.check_gather(call)
        if self.role is Role.STARTS:
            self.division.check_operation(call, is_between_passes=True)
        if not self.follows:
            return Situation(is_plain=self.is_plain or self.has_updated_without_ddp)
        self._check_membership()
        is_in_step = step.is_in_step
        is_for_log = is_in_step and call.name == "all_gather" and call.inputs[0].numel() == 1 and is_trainers_own(frame)
        if is_in_step and self.role is Role.TRAINS:
            self.division.check_operation(call, step.has_updated, is_for_log)
        if is_for_log and self.division.whole_batches.is_computing and self.division.whole_batches.counts:
            return None
        parts = self.division.parts_of_batch(not step.forwarded) if is_in_step else None
        return Situation(is_in_step, self.is_member, is_for_log, parts=parts)

    def sum_of_counts(self, count: Tensor) -> Tensor:
        """Return the sum of a count over the next batches of all ranks, such as that of their tokens."""
        parts, members = self.division.parts_of_batch(is_next=True), self._group.members
        if not self.is_member:  # a resumed job counts before it knows that the next step is a real one
            return count * self._ranks.size
        total = count.double() * (not parts or bool(parts.get(self._ranks.rank)))
        self._group.begin(sum_of(total)).wait()
        if parts and (present := sum(parts.get(rank, 0) for rank in members)):  # in place of the number of ranks
            total *= len(members) / self._ranks.size * sum(parts.values()) / present
        return total.round().to(count.dtype)

    def while_waiting(self) -> None:
        """Answer the other processes during a wait."""
        if not self.is_member or time.monotonic() < self._look_at:
            return
        self._look()
        if self._group.is_waiting:  # an admitted process may pass the end of an epoch on its way here
            self._help.answer(self.state, is_waiting=False)
        elif not self._step.is_admitting:
            self._ranks.announce()
            self._help.answer(self.state, is_waiting=True)
            if self.stop_is_asked and self._run.has_stopped:
                self._run.stop(has_saved=True)

    # ---- the end

    def complete(self) -> None:
        """Complete the training after the script has ended without an error.

        Raises:
            LostRankError: the script has ended before it had repeated its earlier steps.
        """
        position = self._ranks.own.position
        self.division.check_dropped_batches()
        if self._saved is not None and self._step.is_last_repeated:
            self.steps, self._saved, self.role = self._saved.steps, None, Role.TRAINS
        if self.role is Role.TRAINS:
            self._help.keep(self.state)
            self._run.count_step(self.steps, self._account)
            is_final = 0 in self._group.members  # otherwise a resume may have to write the script's files
            self._save(is_at_step=False, is_final=is_final)
            if is_final:
                self._run.forget_evaluated()
            self._help.complete()
            self._run.complete(self._account.lines() if self._ranks.rank == min(self._group.members) else [])
        elif self.is_plain:
            self._run.leave(Finish.ALL_STEPS_DONE)
        elif self.follows and (self._saved is not None or self._catch_up.members_are_past(position)):
            raise LostRankError(
                f"the script has ended after {self.steps} steps on rank {self._ranks.rank}, while it repeated earlier"
                " steps whose losses have no meaning; its model is not the final one"
            )

    def save_for_restart(self, error: BaseException) -> bool:
        """Save the state if gosgd may have caused an error, and return whether all ranks are to start again."""
        is_untrained = self.role is Role.STARTS and self._saved is None and bool(self.models)
        if not (self.role is Role.TRAINS or is_untrained) or self._step.is_updating:
            return False
        if is_out_of_memory(error) and any(model.restoration.has_backups for model in self.models.values()):
            return self._save_to_start_again(f"rank {self._ranks.rank} needs the memory of its gradients' backup")
        consequence = "" if isinstance(error, LostRankError) else self.division.learn_from(error)
        return bool(consequence) and self._save_to_start_again(consequence)

    def _save_to_start_again(self, consequence: str) -> bool:
        _log.warning("%s; all ranks start again from step %d", consequence, self.steps)
        return self._save(is_at_step=not self._step.has_updated, is_own=True)

    def save_after_error(self) -> None:
        """Save the weights of the last update."""
        if self.role is Role.TRAINS and not self._step.is_updating:
            self._save(is_at_step=not self._step.has_updated)

    def close(self) -> None:
        """End the connections."""
        self.replay.hide_output(False)
        self._group.close()


class _Step:
    """What has happened since the beginning of a step.

    Attributes:
        forwarded: the models that have had a forward pass since the last backward pass.
        summed: those whose gradients the present backward pass has summed.
        weight: the factor for the loss of this rank's last batch.
        with_own_buffers: the models in `summed` whose buffers have not been broadcast yet.
        is_in_step: False once the script evaluates or saves, or its loader has ended.
        is_last_repeated: whether a resumed job has got its state at the end of this step.
    """

    def __init__(self, began_at: Position, has_updated: bool) -> None:
        self.began_at = began_at
        self.has_updated = has_updated
        self.forwarded: list[DDPModel] = []
        self.summed: list[DDPModel] = []
        self.with_own_buffers: list[DDPModel] = []
        self.weight = 1.0
        self.skips_work = self.is_in_further_batch = False
        self.is_in_step = not has_updated
        self.is_in_forward = self.is_updating = self.is_admitting = False
        self.is_finish_queued = self.is_last_repeated = False
