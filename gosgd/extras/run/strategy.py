"""The interface through which the patched functions in patches/ report a script's events to a training strategy.

The two strategies are in synchronous/strategy.py and local_steps/strategy.py. The default methods here keep torch's
normal behavior.
"""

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
    """A strategy's decision about a forward pass through DDP.

    Attributes:
        is_skipped: whether to skip the forward pass and return `output` instead.
        end: called after a real forward pass with its output, or with None if it raised.
    """

    is_skipped: bool = False
    output: Any = None
    end: Callable[[Any], None] | None = None


class Strategy:
    """Receives the events of one script process. Subclasses override the events that they handle."""

    # ---- state

    epochs = 0
    """The number of completed passes over the training loader, in synchronous training."""

    @property
    def is_in_backward(self) -> bool:
        """Whether the script is inside a backward pass, where activation checkpointing can run nested passes."""
        return False

    @property
    def is_training(self) -> bool:
        """Whether training is in progress under gosgd's control."""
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
        """Whether the script itself created the current `Exchange`, for example with `gosgd.attach`."""
        return False

    @property
    def replays_earlier_job(self) -> bool:
        """Whether the script is replaying work that its rank did in the job that this job resumes."""
        return False

    @property
    def findings(self) -> Sequence[Finding]:
        """Problems with the weights that the strategy has detected."""
        return ()

    def step_of_loss(self, updates: int) -> int | None:
        """Return the step to report in a warning about the current loss, or None if this loss is not checked."""
        return updates

    @property
    def replays_journal(self) -> bool:
        """Whether the script is replaying work that an earlier process of its rank recorded in the journal."""
        return False

    # ---- the script's own work

    def unwatched(self) -> AbstractContextManager[None]:
        """Return a context for gosgd's own tensor operations, which the journal neither records nor replays."""
        return contextlib.nullcontext()

    def call_of_module(self, module: nn.Module) -> Function | None:
        """Return a function to run in place of `module(...)`, or None for the usual call."""
        return None

    def call_compiled(self, function: Function, arguments: Any, options: Any) -> Any:
        return function(*arguments, **options)

    def call_on_gradients(self, name: str, run: Callable[[], Any]) -> Any:
        """Call a function that clips or unscales the gradients."""
        return run()

    # ---- models

    def build_ddp(self, construct: Function, ddp: Any, options: dict[str, Any]) -> None:
        """Call DDP's constructor with the script's `options`."""
        construct(ddp, **options)

    def register_comm_hook(self, register: Function, ddp: Any, state: Any, hook: Function) -> None:
        register(ddp, state, hook)

    def sends_buffers(self, ddp: Any) -> bool:
        """Return whether the strategy synchronizes the buffers itself, so that DDP must skip its broadcast."""
        return False

    def note_other_parallelism(self, name: str) -> None:
        """Called when the script uses parallelism other than DDP, such as FSDP or `spawn`."""

    def note_join(self) -> None:
        """Called when the script enters a `Join` context, in which ranks may take different numbers of steps."""

    def before_use(self, module: nn.Module | None, frame: FrameType, evaluates: bool = False) -> None:
        """Called before the script evaluates, saves or loads `module`. None means that it could be any module."""

    def before_save(self, saved: Any) -> None:
        """Called before `torch.save` writes an object."""

    # ---- events of a training step, in call order

    def begin_loading(self, frame: FrameType) -> None:
        """Called before the script starts iterating over a loader."""

    def new_pass(self, sampler: Iterable[Batch], samples: int | None, loader: Any, frame: FrameType) -> WatchedPass:
        """Return the iterator over a loader's batch sampler. `loader` is None if a library hides the `DataLoader`."""
        return WatchedPass(sampler, samples)

    def note_loading(self, seconds: float) -> None:
        """Called with the time that the script waited for a batch from a `DataLoader`."""

    def hand_over(self, loader_pass: WatchedPass, frame: FrameType) -> None:
        """Called when the script's loop receives a batch."""

    def begin_forward(self, ddp: Any, inputs: Any, frame: FrameType) -> Forward:
        """Called before a forward pass through DDP, with `inputs` as (args, kwargs). Decide whether to skip it."""
        return Forward()

    def backward(self, run: Callable[[], None], roots: Any, is_usual: bool, frame: FrameType) -> None:
        """Called in place of a backward pass from the tensors `roots`. `run` performs the real backward pass.

        `is_usual` tells whether the pass accumulates into the gradients of all leaves and creates no graph.
        """
        run()

    def note_cuda_graph(self, may_contain_step: bool) -> None:
        """Called before CUDA graph capture. A graph that the script itself captures may contain a training step."""

    def note_gradient_call(self, creates_graph: bool) -> None:
        """Called when the script calls `torch.autograd.grad`."""

    def before_update(self, optimizer: Optimizer, closure: Function | None) -> Function | None:
        """Called before `optimizer.step()`. Return the closure to pass to it."""
        return closure

    def after_update(self, optimizer: Optimizer, frame: FrameType) -> None:
        """Called after `optimizer.step()`."""

    def after_scaler(self, scaler: Any, frame: FrameType) -> None:
        """Called after `GradScaler.step`, which may have skipped the update."""

    def step_scheduler(self, scheduler: Any, step: Callable[[], None], has_arguments: bool) -> None:
        """Called in place of `scheduler.step()`. `step` performs the real call."""
        step()

    def finish_pass(self, loader_pass: WatchedPass) -> None:
        """Called when the script's loop has received all batches of a loader."""

    # ---- collective operations

    def operation_of_ddp(self, group: GroupState, call: CollectiveCall) -> dist.Work | None:
        """Start an operation if DDP itself issued it. Otherwise return None."""
        return None

    def replay_operation(self, group: GroupState, call: CollectiveCall, frame: FrameType) -> bool:
        """Deliver an operation's recorded results to the script, and return False if there are none."""
        return False

    def situation_of(self, call: CollectiveCall, frame: FrameType) -> Situation | None:
        """Return the circumstances of a collective, or None if it must not wait for ranks at different steps."""
        return Situation()

    def while_waiting(self) -> None:
        """Serve other ranks' requests while this process is waiting."""

    # ---- trainers: each context wraps one call of the library

    def transformers_train(self, trainer: Any) -> AbstractContextManager[None]:
        """Return the context that wraps `Trainer.train`."""
        return contextlib.nullcontext()

    def transformers_epoch(self, trainer: Any, arguments: dict[str, Any]) -> AbstractContextManager[None]:
        """Return the context that wraps `Trainer._run_epoch`. It may modify `arguments`."""
        return contextlib.nullcontext()

    def lightning_fit(self, loop: Any) -> AbstractContextManager[None]:
        """Return the context that wraps `_FitLoop.run`."""
        return contextlib.nullcontext()

    def lightning_epoch(self, package: Any, loop: Any, fetcher: Any) -> AbstractContextManager[Any]:
        """Return the context that wraps `_TrainingEpochLoop.run`. It yields the data fetcher for that call to use."""
        return contextlib.nullcontext(fetcher)

    # ---- the end of a script under `gosgd run`

    def complete(self) -> None:
        """Finish training after the script has ended without an error."""

    def save_for_restart(self, error: BaseException) -> bool:
        """Save the state if gosgd may have caused `error`, and return whether all ranks should be restarted."""
        return False

    def save_after_error(self) -> None:
        """Save the latest weights, because the job cannot continue."""

    @property
    def is_outside_steps(self) -> bool:
        """Whether the script is evaluating, saving or past its loop, where an error would recur after a restart."""
        return False

    def close(self) -> None:
        """Release all resources used for training."""
