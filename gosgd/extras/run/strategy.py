"""The events of a script. The replaced functions in patches/ report them, and a strategy decides what they mean.

There are two: synchronous/strategy.py and local_steps/strategy.py. The methods here do what torch would do.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from types import FrameType
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.operations import GroupState, Situation
from gosgd.extras.run.watched_pass import Batch, WatchedPass
from gosgd.launch.diagnosis.findings import Finding

Function = Callable[..., Any]


class Forward(NamedTuple):
    """What becomes of a forward pass through DDP.

    Attributes:
        is_skipped: whether `output` takes the place of the pass.
        end: is called with the output of a real pass, or with None after an error.
    """

    is_skipped: bool = False
    output: Any = None
    end: Callable[[Any], None] | None = None


class Strategy:
    """Receives the events of one script process. A subclass overrides those that it handles."""

    # ---- facts

    epochs = 0
    """The passes over the loader of a synchronous training that have reached their end."""

    @property
    def is_in_backward(self) -> bool:
        """Whether the script is inside a backward pass. Gradient checkpointing has passes within it."""
        return False

    @property
    def is_training(self) -> bool:
        """Whether a training is in progress under gosgd's control."""
        return False

    @property
    def has_trained(self) -> bool:
        """Whether `is_training` has been True at any time."""
        return self.is_training

    @property
    def is_plain(self) -> bool:
        """Whether the rest of the script runs as under torchrun."""
        return False

    @property
    def has_own_exchange(self) -> bool:
        """Whether the script has built the exchange of the current training."""
        return False

    @property
    def replays_earlier_job(self) -> bool:
        """Whether the script is replaying work that its rank has done in the job that this one resumes."""
        return False

    @property
    def findings(self) -> Sequence[Finding]:
        """Damage to the weights that the strategy has noticed."""
        return ()

    def step_of_loss(self, updates: int) -> int | None:
        """Return the step to name in a warning about the current loss, or None if that loss is not checked."""
        return updates

    @property
    def replays_journal(self) -> bool:
        """Whether the script is replaying work that an earlier process of its rank has recorded in the journal."""
        return False

    # ---- the script's own work

    def unwatched(self) -> AbstractContextManager[None]:
        """Return a context for gosgd's own tensor operations, which the journal neither records nor replays."""
        return contextlib.nullcontext()

    def call_of_module(self, module: nn.Module) -> Function | None:
        """Return a function to run in place of `module(...)`, or None for the usual call."""
        return None

    def call_compiled(self, function: Function, arguments: Any, options: Any) -> Any:
        """Call a function of `torch.compile`."""
        return function(*arguments, **options)

    def call_on_gradients(self, name: str, run: Callable[[], Any]) -> Any:
        """Call a function that clips or unscales the gradients."""
        return run()

    # ---- models

    def build_ddp(self, construct: Function, ddp: Any, options: dict[str, Any]) -> None:
        """Call DDP's constructor, for which the script has given `options`."""
        construct(ddp, **options)

    def register_comm_hook(self, register: Function, ddp: Any, state: Any, hook: Function) -> None:
        """Give DDP a communication hook."""
        register(ddp, state, hook)

    def sends_buffers(self, ddp: Any) -> bool:
        """Return whether DDP's broadcast of its buffers is to be left out."""
        return False

    def note_other_parallelism(self, name: str) -> None:
        """Called when the script uses something else than DDP in these processes, such as FSDP or `spawn`."""

    def note_join(self) -> None:
        """Called when the script enters `Join`, with which ranks make different numbers of steps."""

    def before_use(self, module: nn.Module | None, frame: FrameType, evaluates: bool = False) -> None:
        """Called before the script evaluates, saves or loads a module, or with None any object."""

    def before_save(self, saved: Any) -> None:
        """Called before `torch.save` writes an object."""

    # ---- one step, in the order of the calls

    def begin_loading(self, frame: FrameType) -> None:
        """Called before the script begins a pass over a loader."""

    def new_pass(self, sampler: Iterable[Batch], samples: int | None, loader: Any, frame: FrameType) -> WatchedPass:
        """Return the iterator over the batch sampler of a loader, which is None if a library hides it."""
        return WatchedPass(sampler, samples)

    def note_loading(self, seconds: float) -> None:
        """Called with the time for which the script has waited for a batch of a `DataLoader`."""

    def hand_over(self, loader_pass: WatchedPass, frame: FrameType) -> None:
        """Called when a loop gets a batch."""

    def begin_forward(self, ddp: Any, inputs: Any, frame: FrameType) -> Forward:
        """Called before a forward pass through DDP, with its args and kwargs. Return whether it is skipped."""
        return Forward()

    def backward(self, run: Callable[[], None], roots: Any, is_usual: bool, frame: FrameType) -> None:
        """Make a backward pass from some tensors.

        Args:
            is_usual: whether it adds to the gradients of all leaves, and builds no graph.
        """
        run()

    def note_cuda_graph(self, may_contain_step: bool) -> None:
        """Called before a CUDA graph is captured. One of the script's own may contain DDP and the optimizer."""

    def note_gradient_call(self, creates_graph: bool) -> None:
        """Called when the script calls `torch.autograd.grad`."""

    def before_update(self, optimizer: Optimizer, closure: Function | None) -> Function | None:
        """Called before `optimizer.step()`. Return the closure that it is to get."""
        return closure

    def after_update(self, optimizer: Optimizer, frame: FrameType) -> None:
        """Called after `optimizer.step()`."""

    def after_scaler(self, scaler: Any, frame: FrameType) -> None:
        """Called after `GradScaler.step`, which may have skipped the update."""

    def step_scheduler(self, scheduler: Any, step: Callable[[], None], has_arguments: bool) -> None:
        """Called in place of `scheduler.step()`, which `step` carries out."""
        step()

    def finish_pass(self, loader_pass: WatchedPass) -> None:
        """Called when a loop has got all batches."""

    # ---- collective operations

    def operation_of_ddp(self, group: GroupState, call: CollectiveCall) -> dist.Work | None:
        """Begin an operation if it is one of DDP's own, and otherwise return None."""
        return None

    def replay_operation(self, group: GroupState, call: CollectiveCall, frame: FrameType) -> bool:
        """Give the script the results that an operation has had before, and return whether there are any."""
        return False

    def situation_of(self, call: CollectiveCall, frame: FrameType) -> Situation | None:
        """Return where the script calls a collective operation, or None if the other ranks are at other batches."""
        return Situation()

    def while_waiting(self) -> None:
        """Answer the other processes during a wait."""

    # ---- trainers; each context lasts for the call that it is named after

    def transformers_train(self, trainer: Any) -> AbstractContextManager[None]:
        """Return the context of `Trainer.train`."""
        return contextlib.nullcontext()

    def transformers_epoch(self, trainer: Any, arguments: dict[str, Any]) -> AbstractContextManager[None]:
        """Return the context of `Trainer._run_epoch`, which may change its arguments."""
        return contextlib.nullcontext()

    def lightning_fit(self, loop: Any) -> AbstractContextManager[None]:
        """Return the context of `_FitLoop.run`."""
        return contextlib.nullcontext()

    def lightning_epoch(self, package: Any, loop: Any, fetcher: Any) -> AbstractContextManager[Any]:
        """Return the context of `_TrainingEpochLoop.run`, which gives it its fetcher."""
        return contextlib.nullcontext(fetcher)

    # ---- the end, under `gosgd run`

    def complete(self) -> None:
        """Complete the training after the script has ended without an error."""

    def save_for_restart(self, error: BaseException) -> bool:
        """Save the state if gosgd may have caused an error, and return whether all ranks are to start again."""
        return False

    def save_after_error(self) -> None:
        """Save the newest weights, because the job cannot go on."""

    @property
    def is_outside_steps(self) -> bool:
        """Whether the script evaluates or saves, or has left its loop. A restart would repeat an error there."""
        return False

    def close(self) -> None:
        """Release all that the training holds."""
