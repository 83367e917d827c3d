"""The `balanced_sync` strategy: ordinary DDP steps, plus load balancing and restarts of failed ranks."""

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.optim import Optimizer

from gosgd.extras.run.batch_contents import tensors_in
from gosgd.extras.run.call_places import RoutineUses, is_trainers_own
from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.operations import GroupState, ScriptWork, Situation
from gosgd.extras.run.collectives.roll_call import LostRankError
from gosgd.extras.run.ddp_setup import is_data_parallel, take_weights_of_rank_0
from gosgd.extras.run.files.run_files import RunFiles
from gosgd.extras.run.journal.batches import SkippingPass
from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.ranks.status import START
from gosgd.extras.run.recovery.log_files import LogFiles
from gosgd.extras.run.recovery.script_state import can_be_sent
from gosgd.extras.run.signal_handlers import SignalHandlers
from gosgd.extras.run.strategy import Forward, Function, Strategy
from gosgd.extras.run.synchronous import lightning_trainer, transformers_trainer
from gosgd.extras.run.synchronous.balancing.division import Division, MovedWorkError
from gosgd.extras.run.synchronous.balancing.step_clock import StepClock
from gosgd.extras.run.synchronous.passes import Passes
from gosgd.extras.run.synchronous.restart.checkpoint_store import ScriptCheckpointStore
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.joining import ADVICE_TO_JOIN
from gosgd.extras.run.synchronous.restart.member import ScriptMember
from gosgd.extras.run.synchronous.restart.replay import StepReplay
from gosgd.extras.run.synchronous.restart.state_machine import Role, StateMachine
from gosgd.extras.run.synchronous.run_records import RunRecords
from gosgd.extras.run.synchronous.step.models import Models
from gosgd.extras.run.synchronous.step.step_group import StepGroup
from gosgd.extras.run.watched_pass import Batch, WatchedPass
from gosgd.gossip.runtime.devices.out_of_memory import is_out_of_memory
from gosgd.launch.diagnosis.findings import Finding
from gosgd.utils.errors import UserError

_LINEAR_HOOKS = (default_hooks.allreduce_hook, default_hooks.fp16_compress_hook, default_hooks.bf16_compress_hook)
_UNSUPPORTED_DDP_OPTIONS = ("delay_all_reduce_named_params", "mixed_precision", "skip_all_reduce_unused_params")


class Synchronous(Strategy):
    """Forwards a script's events to `Passes` and `ScriptMember`, or runs an unsupported script as under torchrun.

    `has_updated_without_ddp` is true if an optimizer took a step before any model was wrapped in DDP.
    """

    def __init__(self, process: ScriptProcess, files: RunFiles, logs: LogFiles) -> None:
        self._process = process
        self._logs = logs
        self._ranks = ranks = process.ranks
        self._marks = files.marks
        options = files.run.run
        self._run = run = RunRecords(files, process.job, ranks)
        self._store = store = ScriptCheckpointStore(files, process.job, ranks)
        self._machine = machine = StateMachine(starts_late=ranks.own.earlier > START or ranks.is_extra_worker)
        self._models = models = Models()
        split: Any = "equal" if options.steps == "equal" else options.exchange.get("split", "auto")
        self._division = Division(ranks, split, run.log_once)
        if (failure := files.marks.failed_rows()) is not None:
            self._division.request_equal_split(failure)
        handlers = SignalHandlers(files.marks, options.grace_s)
        self._group = group = StepGroup(ranks)
        self._clock = clock = StepClock()
        self._replay = replay = StepReplay(ranks, machine, models, run.log, self._is_near_end_of_replay)
        context = RankContext(machine, ranks, group, models, replay, store, run, logs, self._division, clock)
        self._member = ScriptMember(context, process, handlers)
        self._unwatched = self._replay.unwatched
        self._updating = contextlib.ExitStack()
        self._passes = Passes(context, self._member)
        self._routine_uses = RoutineUses(2)
        self._has_reported_fallback = self.has_updated_without_ddp = False
        ranks.set_wait_for_restart(options.wait_for_restart_s)

    def _is_near_end_of_replay(self) -> bool:
        return self._member.joining.is_near_end_of_replay()

    @property
    def is_in_backward(self) -> bool:
        return self._member.faults.is_in_backward

    @property
    def is_training(self) -> bool:
        return self._machine.is_followed

    @property
    def is_plain(self) -> bool:
        return self._machine.role is Role.PLAIN

    @property
    def replays_earlier_job(self) -> bool:
        return self._machine.replays_earlier_job

    @property
    def replays_journal(self) -> bool:
        return self._replay.journal.replays and self._machine.is_followed

    @property
    def is_outside_steps(self) -> bool:
        machine = self._machine
        return machine.trains and machine.updates > 0 and not machine.is_in_step

    @property
    def findings(self) -> Sequence[Finding]:
        return self._member.replicas.findings

    def step_of_loss(self, updates: int) -> int | None:
        if not self._machine.is_followed:
            return updates
        is_script_loss = self._machine.trains and not self._passes.rows.guard.is_in_part
        return self._machine.updates if is_script_loss else None

    # ---- unsupported scripts, which run as under torchrun

    def _fall_back_to_torch(self, why: str) -> None:
        """Run the rest of the script as under torchrun. All ranks must call this at the same point in the script."""
        machine = self._machine
        if self.is_plain:
            return
        if self._ranks.is_extra_worker:
            raise UserError(f"a worker cannot join this job, because {why}; {ADVICE_TO_JOIN}")
        if not machine.can_become_plain:
            raise LostRankError(f"rank {self._ranks.rank} cannot fast-forward through its earlier steps, because {why}")
        if machine.role is Role.STARTING:
            self._group.close()  # the group is no longer needed, and its communicator uses memory
        machine.on_unsupported_feature()
        self._member.checkpoints.release()
        self._run.mark_plain(why)
        self._logs.stop_following()
        self._process.collectives.agree_anew()

    def note_other_parallelism(self, name: str) -> None:
        self._fall_back_to_torch(f"it uses {name}")

    def note_join(self) -> None:
        self._fall_back_to_torch("DDP's join lets its ranks take different numbers of steps")

    def note_cuda_graph(self, may_contain_step: bool) -> None:
        self._division.forbid_moves(
            "the script uses CUDA graphs, whose additional replays would overwrite the gradients"
        )
        if not (may_contain_step and self._machine.trains and self._machine.is_in_step and self._machine.has_updated):
            return
        # A step cannot be captured: committing an all-reduce synchronizes with the device, and gosgd would not notice
        # replays of the CUDA graph.
        self._fall_back_to_torch("it captures a CUDA graph between its steps")
        for model in self._models:
            for group in (ddp.process_group, None) if (ddp := model.ddp()) is not None else ():
                # Warm up before the capture, which allows neither of these: the first all-reduce creates torch's native
                # process group, and the second connects it.
                for _ in range(2):
                    dist.all_reduce(torch.zeros(1, device=model.device), group=group)

    def note_training_without_ddp(self) -> None:
        """Tell the launcher and the user that the script runs as under torchrun, unless it builds a DDP later."""
        if not self._has_reported_fallback and not self.is_plain:
            self._has_reported_fallback = True
            self._run.mark_plain("it trains without DistributedDataParallel")
            self._logs.begin_training(continues=False)

    def _begin_managed_training(self) -> None:
        if self.has_updated_without_ddp:
            self._marks.unmark_plain()
            self._process.collectives.agree_anew()
        self._has_reported_fallback = self.has_updated_without_ddp = False

    def withdraw(self) -> None:
        """Hand the process over to another strategy. Only valid before training has started."""
        self._begin_managed_training()
        self._ranks.behind_until, self._ranks.waiting = START, contextlib.nullcontext
        self._logs.stop_following()

    # ---- module and function calls, which the journal records or replays

    def unwatched(self) -> AbstractContextManager[None]:
        return self._unwatched

    def call_of_module(self, module: nn.Module) -> Function | None:
        return self._replay.calls.of_module(module) if self._unwatched.is_watching else None

    def call_compiled(self, function: Function, arguments: Any, options: Any) -> Any:
        if not self._unwatched.is_watching:
            return function(*arguments, **options)
        return self._replay.calls.call_unskipped(function, arguments, options)

    def call_on_gradients(self, name: str, run: Callable[[], Any]) -> Any:
        replay = self._replay
        if not self._machine.is_followed:
            return run()
        if not self._unwatched.is_watching:
            replay.make_gradients_writable()
            return run()
        return replay.calls.call_on_gradients(name, run, replay.make_gradients_writable)

    # ---- models

    def build_ddp(self, construct: Function, ddp: Any, options: dict[str, Any]) -> None:
        module, collectives = options["module"], self._process.collectives
        if not is_data_parallel(module, options.get("process_group"), options.get("device_mesh")):
            self._fall_back_to_torch("its DDP covers only some ranks, or wraps a sharded model")
        if unsupported := [name for name in _UNSUPPORTED_DDP_OPTIONS if options.get(name)]:
            self._fall_back_to_torch(f"its DDP has the option {unsupported[0]}")
        if self.is_plain:
            construct(ddp, **options)
            return
        self._begin_managed_training()
        self._machine.on_step_left()
        if options.get("init_sync", True):
            take_weights_of_rank_0(module, with_buffers=options.get("broadcast_buffers") is not False)
        # Give DDP a dedicated process group, to tell its gradient all-reduces from the script's own collectives.
        default_group, backend = collectives.default_group, dist.get_backend(options.get("process_group"))
        group = dist.new_group(None, timedelta(seconds=default_group.timeout_s), backend, default_group.options)
        with self._unwatched:
            construct(ddp, **options | {"process_group": group, "device_mesh": None, "init_sync": False})
            self._passes.add_model(ddp, collectives.newest_group)

    def register_comm_hook(self, register: Function, ddp: Any, state: Any, hook: Function) -> None:
        model = self._models.find(ddp)
        if model is not None and not (state is None or isinstance(state, dist.ProcessGroup)):
            self._fall_back_to_torch("DDP's communication hook has a state, which a restarted worker would lack")
        if model is None or self.is_plain:
            register(ddp, state, hook)
            return
        if hook not in _LINEAR_HOOKS:
            model.may_defer = False
            self._division.request_equal_split("DDP has a custom communication hook, which may not be linear")

        @functools.wraps(hook)
        def reduce_bucket(state: Any, bucket: Any) -> Any:
            self._passes.hook_model = model
            try:
                return hook(state, bucket)
            finally:
                self._passes.hook_model = None

        register(ddp, state, reduce_bucket)

    def sends_buffers(self, ddp: Any) -> bool:
        """Return whether to skip DDP's buffer broadcast, because the buffers already came with the last all-reduce."""
        if (model := self._models.find(ddp)) is None:
            return False
        if hasattr(ddp, "buffer_hook"):
            self._fall_back_to_torch("DDP has a hook for its buffers")
        with self._unwatched:
            model.buffers.take_received()
        return not self.is_plain

    def before_use(self, module: nn.Module | None, frame: FrameType, evaluates: bool = False) -> None:
        machine, member = self._machine, self._member
        is_other_module = module is not None and not any(module is model.module for model in self._models)
        if (
            not machine.is_followed
            or self._passes.is_in_forward
            or is_other_module
            or self._routine_uses.is_routine(frame, machine.updates)
        ):
            return
        self._clock.is_timed = False
        with self._unwatched:
            member.weights.before_use()

    def before_save(self, saved: Any) -> None:
        recorder = self._replay.recorder
        with self._unwatched:
            if self._machine.trains and recorder.stand_ins and recorder.stand_ins.origin(tensors_in(saved)):
                recorder.name_line()

    def before_new_file(self) -> None:
        """Load the trained weights, or log a warning, before a replaying script saves tensors to a new file."""
        if self._machine.is_followed:
            with self._unwatched:
                self._member.weights.before_new_file()

    # ---- one step

    def begin_loading(self, frame: FrameType) -> None:
        member, position = self._member, None
        if self.is_plain or (self._machine.role is Role.STARTING and not self._models):
            return
        if self._machine.role is Role.STARTING:
            position = member.joining.first_position().number or None
        self._replay.batches.begin_loading(frame, position)

    def new_pass(self, sampler: Iterable[Batch], samples: int | None, loader: Any, frame: FrameType) -> WatchedPass:
        if self.is_plain:
            return WatchedPass(sampler, samples)
        return self._replay.batches.new_pass(sampler, samples, loader, frame)

    def note_loading(self, seconds: float) -> None:
        self._clock.data.note_loading(seconds)

    def hand_over(self, loader_pass: WatchedPass, frame: FrameType) -> None:
        if isinstance(loader_pass, SkippingPass):
            self._replay.batches.hand_over(loader_pass, may_train=torch.is_grad_enabled())

    def begin_forward(self, ddp: Any, inputs: Any, frame: FrameType) -> Forward:
        model = None if self.is_plain else self._models.find(ddp)
        if model is None:
            return Forward()
        self._updating.close()  # still open if the previous optimizer step raised an exception
        with self._unwatched:
            if torch.is_grad_enabled():
                self._clock.data.begin_forward()
                self._member.checkpoints.swaps.before_step()
                forward = self._passes.forward(model, ddp, inputs, frame)
            else:
                self.before_use(model.module, frame)
                forward = self._passes.evaluate(model, inputs) if self._machine.is_followed else Forward()
            if forward.is_skipped:
                model.skip_forward(ddp)
            return forward

    def backward(self, run: Callable[[], None], roots: Any, is_usual: bool, frame: FrameType) -> None:
        with self._unwatched:
            if self._machine.is_followed and not self._passes.rows.guard.is_in_part:
                self._passes.backward(run, roots, is_usual)
                self._clock.data.end_computation()
            else:
                run()

    def note_gradient_call(self, creates_graph: bool) -> None:
        self._passes.rows.guard.forbid("computes gradients inside its forward pass")
        if self._machine.is_followed and not self.is_in_backward and not self._passes.is_in_forward:
            self._replay.note_gradient_call()
        self._replay.can_skip &= not (creates_graph and self._machine.is_followed)

    def before_update(self, optimizer: Optimizer, closure: Function | None) -> Function | None:
        if closure is None:
            self._begin_update(optimizer)
            return None

        def closure_then_begin_update() -> Any:
            """Begin the optimizer step only after the closure, in which Lightning runs forward and backward."""
            self._machine.on_optimizer(is_running=False)
            loss = closure()
            self._begin_update(optimizer)
            return loss

        return closure_then_begin_update

    def _begin_update(self, optimizer: Optimizer) -> None:
        """Register the optimizer for checkpoints. During replay, clear its gradients so that its step is a no-op."""
        machine = self._machine
        if machine.role is Role.STARTING and not self._models:
            self.has_updated_without_ddp = True
        if not machine.is_followed or not self._models.state.add_optimizer(optimizer):
            return
        self._updating.enter_context(self._unwatched)
        self._passes.check_local_gradients()
        machine.on_optimizer(is_running=True)
        if not machine.trains:
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    parameter.grad = None

    def after_update(self, optimizer: Optimizer, frame: FrameType) -> None:
        if self._machine.is_in_optimizer:
            self._machine.on_optimizer(is_running=False)
            if self._machine.updates < 2 and not can_be_sent(optimizer):
                self._fall_back_to_torch(
                    f"the state of {type(optimizer).__name__} cannot be sent to a restarted worker"
                )
            if self._machine.trains:
                self._member.checkpoints.swaps.after_update(optimizer)
            self._member.count_update()
            self._clock.data.end_computation()
        self._updating.close()

    def after_scaler(self, scaler: Any, frame: FrameType) -> None:
        if self._machine.is_followed:
            with self._unwatched:
                self._models.state.add_control(scaler)
                self._member.count_update()

    def step_scheduler(self, scheduler: Any, step: Callable[[], None], has_arguments: bool) -> None:
        if self._machine.is_followed:
            self._models.state.add_control(scheduler)
        step()

    def finish_pass(self, loader_pass: WatchedPass) -> None:
        """Snapshot or load the weights at the end of an epoch, when scripts may read them without gosgd noticing."""
        current = self._replay.batches.current
        if self._machine.is_followed and loader_pass is current and not current.waiting:
            with self._unwatched:
                self._member.weights.before_use()
        self.epochs += loader_pass is current
        if self._machine.trains and loader_pass is current:
            with self._unwatched:
                self._member.replicas.end_epoch(self._machine.updates)

    # ---- collective operations

    def operation_of_ddp(self, group: GroupState, call: CollectiveCall) -> ScriptWork | None:
        return self._passes.operation_of_ddp(group, call) if self._machine.is_followed else None

    def replay_operation(self, group: GroupState, call: CollectiveCall, frame: FrameType) -> bool:
        if not self._machine.is_followed:
            return False
        is_watched = self._unwatched.is_watching
        with self._unwatched:
            return self._replay.operations.answer(group, call, frame, is_watched)

    def situation_of(self, call: CollectiveCall, frame: FrameType) -> Situation | None:
        machine = self._machine
        if self._machine.is_in_optimizer:
            self._fall_back_to_torch(f"its optimizer calls torch.distributed.{call.name}")
        if not machine.is_followed:
            return Situation(is_plain=self.is_plain or self.has_updated_without_ddp)
        self._member.joining.check_membership()
        is_scalar = call.name in ("all_gather", "all_reduce") and call.inputs[0].numel() == 1
        is_for_log = self._machine.is_in_step and is_scalar and is_trainers_own(frame)
        if not self._passes.note_operation(call, is_for_log):
            return None
        return Situation(self._machine.is_in_step, machine.is_member, is_for_log, waits_for_restart=True)

    def while_waiting(self) -> None:
        with self._unwatched:
            self._passes.rows.while_waiting()
            self._member.while_waiting()

    # ---- trainers

    @contextlib.contextmanager
    def transformers_train(self, trainer: Any) -> Iterator[None]:
        follow = transformers_trainer.following(self._process, self._machine, self._passes, trainer)
        with contextlib.nullcontext() if self.is_plain else follow:
            yield

    @contextlib.contextmanager
    def lightning_fit(self, loop: Any) -> Iterator[None]:
        follow = lightning_trainer.following(self._process, self._passes, loop)
        with contextlib.nullcontext() if self.is_plain else follow:
            yield

    # ---- shutdown

    def complete(self) -> None:
        if self.has_updated_without_ddp:
            self.note_training_without_ddp()
        self._member.replicas.finish()
        self._replay.end_script()
        self._member.complete()

    def save_for_restart(self, error: BaseException) -> bool:
        checkpoints, rows = self._member.checkpoints, self._passes.rows
        if not self._machine.trains:
            return False
        # Blame load balancing for any exception in a load-balanced pass. If the script is at fault, the exception
        # recurs after the restart, with an even split.
        failure = rows.describe_failure(error) if rows.is_active and self._passes.forwarded else ""
        if failure:
            self._marks.mark_failed_rows(failure)
        if not self._machine.can_save:
            return False
        if isinstance(error, MovedWorkError):
            return checkpoints.save_to_restart_all(f"the batch must be split evenly, because {error}", str(error))
        if failure and not self._run.can_start_all_again:  # restart only this rank, as after a worker failure
            return False
        if is_out_of_memory(error) and (disable_reason := rows.lacks_memory()) is not None:
            reason = f"rank {self._ranks.rank} has run out of memory while computing other ranks' samples"
            return checkpoints.save_to_restart_all(reason, disable_reason)
        if is_out_of_memory(error) and any(model.restoration.has_backups for model in self._models):
            return checkpoints.save_to_restart_all(
                f"rank {self._ranks.rank} needs the memory that its gradient backup uses"
            )
        return bool(failure) and checkpoints.save_to_restart_all(failure, failure)

    def save_after_error(self) -> None:
        if self._machine.saves_after_error:
            self._member.checkpoints.save()

    def close(self) -> None:
        self._store.wait_for_checkpoint()
        self._passes.close()
        self._group.close()
