"""The local-steps strategy: DDP averages gradients only within a worker, and workers exchange weights."""

import contextlib
import functools
import logging
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from gosgd.extras.run.call_places import stack
from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.operations import Situation
from gosgd.extras.run.ddp_setup import is_data_parallel, take_weights_of_rank_0
from gosgd.extras.run.local_steps.lightning_epoch import LightningEpoch
from gosgd.extras.run.local_steps.loader_pass import LoaderPass
from gosgd.extras.run.local_steps.trainings import Trainings
from gosgd.extras.run.local_steps.transformers_epoch import TransformersEpoch
from gosgd.extras.run.local_steps.with_attach import AttachedTraining
from gosgd.extras.run.local_steps.within_worker import group_of_worker, without_buckets
from gosgd.extras.run.process import current_process, current_strategy
from gosgd.extras.run.recovery.trainer_records import without_repeated_checkpoints
from gosgd.extras.run.strategy import Forward, Function, Strategy
from gosgd.extras.run.watched_pass import Batch, WatchedPass
from gosgd.utils.errors import UserError
from gosgd.utils.patches import warn_if_missing

_log = logging.getLogger("gosgd")

_SERVE_INTERVAL_S = 0.02

_module_by_reducer: weakref.WeakKeyDictionary[Any, weakref.ref[nn.Module]] = weakref.WeakKeyDictionary()
"""Maps each DDP reducer to the wrapped module.

The key is the reducer because Accelerate's regional compilation calls shallow copies of the DDP wrapper and the module.
The map is global because a trainer reuses its DDP wrapper in later training runs, each of which has a new strategy
object under torchrun.
"""


def current_local_steps() -> LocalSteps | None:
    process = current_process()
    return process.strategy if process is not None and isinstance(process.strategy, LocalSteps) else None


class LocalSteps(Strategy):
    """Forwards the script's intercepted torch calls to the current `Training`.

    Args:
        replaces_ddp: whether DDP models train with gossip. If False, only an exchange that the script builds does.
    """

    def __init__(self, trainings: Trainings, replaces_ddp: bool) -> None:
        self.trainings = trainings
        self.replaces_ddp = replaces_ddp
        self._process = trainings.process
        self._ranks = trainings.ranks
        self._last_pass: LoaderPass | None = None
        self._updating: list[Optimizer] = []
        self._has_closure = self._is_in_scheduler_step = self._is_in_backward = False
        self._next_serve_at = 0.0

    @property
    def is_in_backward(self) -> bool:
        return self._is_in_backward

    @property
    def is_training(self) -> bool:
        return self.trainings.active is not None

    @property
    def has_trained(self) -> bool:
        return self.trainings.newest is not None

    @property
    def has_own_exchange(self) -> bool:
        return isinstance(self.trainings.active, AttachedTraining)

    # ---- models

    def build_ddp(self, construct: Function, ddp: Any, options: dict[str, Any]) -> None:
        if not self.replaces_ddp:
            construct(ddp, **options)
            return
        module = options["module"]
        if not is_data_parallel(module, options.pop("process_group", None), options.pop("device_mesh", None)):
            self.note_other_parallelism("DDP over some of the ranks, or over a sharded model")
        if options.get("init_sync", True):
            take_weights_of_rank_0(module)
        is_alone = self._ranks.group.size == 1
        if is_alone:  # DDP will skip every all-reduce, which static_graph=True does not allow
            options["static_graph"] = False
        with without_buckets(module) if is_alone else contextlib.nullcontext():
            construct(ddp, **options | {"process_group": group_of_worker(self._process, module), "init_sync": False})
        _module_by_reducer[ddp.reducer] = weakref.ref(module)
        self.trainings.models.add(module)

    def register_comm_hook(self, register: Function, ddp: Any, state: Any, hook: Function) -> None:
        if ddp.reducer not in _module_by_reducer:
            register(ddp, state, hook)
        elif ddp.process_group.size() > 1 and (state is None or isinstance(state, dist.ProcessGroup)):
            register(ddp, ddp.process_group, hook)  # the state of torch's standard hooks is their process group
        else:
            _log.warning(
                "DDP's communication hook is not called, because workers exchange weights instead of gradients"
            )

    def note_other_parallelism(self, name: str) -> None:
        if self._ranks.size > 1:
            raise UserError(
                f"the script uses {name} across workers, but each gossip worker needs a whole model and optimizer; use"
                " DDP, or start the script with --exchange method=balanced_sync"
            )

    def before_use(self, module: nn.Module | None, frame: FrameType, evaluates: bool = False) -> None:
        trainings, training = self.trainings, self.trainings.with_ddp
        is_in_training = module is None or module in trainings.models.in_training
        if training is not None and not trainings.is_busy and is_in_training:
            with trainings.busy():
                training.before_use(frame, evaluates)
            self._unhook_between_epochs()

    def _unhook_between_epochs(self) -> None:
        """Remove gosgd's forward hooks between epochs, when the script may save, copy or export the model."""
        if (training := self.trainings.active) is not None and training.meeting.is_loaded:
            self.trainings.models.unhook()

    # ---- one step

    def new_pass(self, sampler: Iterable[Batch], samples: int | None, loader: Any, frame: FrameType) -> WatchedPass:
        return LoaderPass(sampler, samples)

    def hand_over(self, loader_pass: WatchedPass, frame: FrameType) -> None:
        if not isinstance(loader_pass, LoaderPass):  # the iterator was created before local steps were enabled
            return
        if not loader_pass.handed_over and self.trainings.driver is None:
            loader_pass.callers = [(one, one.f_lineno) for one in stack(frame)]
        loader_pass.handed_over += 1
        self._last_pass = loader_pass
        self._updating.clear()
        if (training := self.trainings.active) is not None:
            training.hand_over(loader_pass)

    def begin_forward(self, ddp: Any, inputs: Any, frame: FrameType) -> Forward:
        trainings, ranks = self.trainings, self._ranks
        module = _module_by_reducer.get(ddp.reducer, lambda: None)()
        if module is None or trainings.is_busy:
            return Forward()
        if torch.is_grad_enabled():
            trainings.models.note_forward(module)
            if trainings.newest is None and module.training and not ranks.own.generation and not ranks.is_extra_worker:
                trainings.same_samples.compare(inputs)
            if (training := trainings.with_ddp) is not None:
                training.before_forward(frame)
        else:
            self.before_use(module, frame, evaluates=True)
        end = functools.partial(self._end_forward, ddp, ddp.require_backward_grad_sync)
        trainings.is_busy = True
        ddp.require_backward_grad_sync &= ranks.group.size > 1
        return Forward(end=end)

    def _end_forward(self, ddp: Any, synchronizes: bool, output: Any) -> None:
        self.trainings.is_busy = False
        ddp.require_backward_grad_sync = synchronizes

    def backward(self, run: Callable[[], None], roots: Any, is_usual: bool, frame: FrameType) -> None:
        """Run a backward pass, and count it as a training iteration if it went through a DDP model."""
        trainings = self.trainings
        self._is_in_backward = True
        try:
            with trainings.busy():
                run()
        finally:
            self._is_in_backward = False
        if not (used := trainings.models.take_used()):
            return
        training = trainings.begin(used, 0 if trainings.driver is None else trainings.driver.shown)
        with trainings.busy():
            training.after_backward(frame, self._last_pass)
            if not training.mode.by_speed:
                self.serve(is_waiting=False)
        if trainings.driver is None:
            trainings.models.hook(_before_forward_of_module)

    def before_update(self, optimizer: Optimizer, closure: Function | None) -> Function | None:
        self._updating.append(optimizer)
        if len(self._updating) == 1:  # ignore nested calls, such as super().step() or a wrapped optimizer's step
            self._has_closure = closure is not None
            if (training := self.trainings.active) is not None and training.trains_with(optimizer):
                training.before_update(optimizer)
        return closure

    def after_update(self, optimizer: Optimizer, frame: FrameType) -> None:
        if optimizer in self._updating:  # also remove entries left by nested steps that raised an exception
            del self._updating[len(self._updating) - self._updating[::-1].index(optimizer) - 1 :]
        training = self.trainings.with_ddp
        if not self._updating and training is not None and training.trains_with(optimizer):
            with self.trainings.busy():
                training.after_update(optimizer, frame)
            self._unhook_between_epochs()

    def after_scaler(self, scaler: Any, frame: FrameType) -> None:
        if (training := self.trainings.with_ddp) is not None:
            training.count_update(frame)

    def step_scheduler(self, scheduler: Any, step: Callable[[], None], has_arguments: bool) -> None:
        def step_whole() -> None:
            # A composite scheduler calls step() on its children, and those calls must pass through unchanged.
            was_stepping, self._is_in_scheduler_step = self._is_in_scheduler_step, True
            try:
                step()
            finally:
                self._is_in_scheduler_step = was_stepping

        training = None if self._is_in_scheduler_step else self.trainings.active
        if training is None:
            step_whole()
            return
        if has_arguments or getattr(scheduler, "_is_initial", False):
            step_whole()
        else:
            training.step_scheduler(scheduler, step_whole)
        training.after_scheduler(scheduler, has_arguments)

    def finish_pass(self, loader_pass: WatchedPass) -> None:
        if self.trainings.driver is None:
            loader_pass.abandon()
        if isinstance(loader_pass, LoaderPass) and (training := self.trainings.active) is not None:
            with self.trainings.busy():
                training.finish_pass(loader_pass)
            self._unhook_between_epochs()

    # ---- collective operations

    def situation_of(self, call: CollectiveCall, frame: FrameType) -> Situation | None:
        training = self.trainings.active
        if training is None:
            return Situation()
        if self._updating and not self._has_closure and training.trains_with(self._updating[0]):
            raise UserError(
                f"the optimizer {type(self._updating[0]).__name__} calls torch.distributed.{call.name} in its step, so"
                " it needs the same gradients on all ranks; use an optimizer that works in a single process"
            )
        with self.trainings.busy():
            situation = training.situation_of(call, frame)
        self._unhook_between_epochs()
        return situation

    def while_waiting(self) -> None:
        self.serve(is_waiting=True)

    def serve(self, is_waiting: bool) -> None:
        """Answer other ranks' requests for this rank's weights or cached collective results. Rate-limited."""
        if time.monotonic() >= self._next_serve_at:
            self._next_serve_at = time.monotonic() + _SERVE_INTERVAL_S
            self._process.collectives.serve()
            if (training := self.trainings.active) is not None:
                training.meeting.serve(is_waiting)
                if is_waiting and not training.mode.by_speed:
                    training.meeting.answer_joiners()

    # ---- trainers

    @contextlib.contextmanager
    def transformers_train(self, trainer: Any) -> Iterator[None]:
        if self.replaces_ddp and self.trainings.choices.steps != "equal":
            warn_if_missing("transformers", trainer, "_run_epoch")
        yield
        self.trainings.end()

    @contextlib.contextmanager
    def transformers_epoch(self, trainer: Any, arguments: dict[str, Any]) -> Iterator[None]:
        if not self.replaces_ddp:
            yield
            return
        steps = TransformersEpoch(self.trainings, trainer, arguments)
        if steps.may_differ:
            arguments |= steps.open_lengths()
        with steps.driving(arguments["model"]), steps.following():
            yield

    @contextlib.contextmanager
    def lightning_fit(self, loop: Any) -> Iterator[None]:
        if not self.replaces_ddp:
            yield
            return
        with without_repeated_checkpoints(self._process, loop.trainer.strategy):
            yield
        self.trainings.end()

    @contextlib.contextmanager
    def lightning_epoch(self, package: Any, loop: Any, fetcher: Any) -> Iterator[Any]:
        if not self.replaces_ddp:
            yield fetcher
            return
        steps = LightningEpoch(self.trainings, package, loop, fetcher)
        with steps.driving(loop.trainer.strategy.model), steps.following() as batches:
            yield batches

    def close(self) -> None:
        self.trainings.models.unhook()


def _before_forward_of_module(module: nn.Module, inputs: Any) -> None:
    """Detect an evaluation that bypasses the DDP wrapper. On a copy of the module, this hook has no effect."""
    if not torch.compiler.is_compiling() and not torch.is_grad_enabled():
        current_strategy().before_use(module, sys._getframe(), evaluates=True)
