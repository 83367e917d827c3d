"""Connects an exchange to the forward passes and optimizer steps of an unmodified training loop."""

from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.methods.collaborators.participant import Participant
from gosgd.gossip.runtime.lifecycle.hooks import BeforeTrainingPass, after_each_eager_step, after_each_step
from gosgd.gossip.runtime.lifecycle.skipped_steps import SkippedStepWarning
from gosgd.gossip.weights.optimizer_hooks import register_eager_post_hook, register_eager_pre_hook
from gosgd.gossip.weights.tensor_pieces import digest


class TrainingHooks:
    """Starts the exchange if the training loop does not, and calls its `step` on request.

    Attributes:
        handles: the hooks to remove when this worker leaves the job.
    """

    def __init__(self, exchange: Participant) -> None:
        self._exchange = exchange
        self._starts_itself = True
        # A script may call only layers. Those of a sharded model run when its weights are already gathered.
        callees = nn.ModuleList(exchange.modules).modules() if exchange.job.shard is None else exchange.modules
        self._start_hook = BeforeTrainingPass(callees, lambda: exchange.status.started or exchange.start())
        self.handles: list[RemovableHandle] = []
        self._follows_updates = self._has_seen_update = False

    def defer_start(self) -> None:
        """Disable the automatic call to `start` in the first forward pass or update."""
        self._starts_itself = False
        self._start_hook.remove()

    def watch(self, optimizer: Optimizer) -> None:
        """Notice the tensors that an optimizer, or a wrapper such as Lookahead, trains outside the model."""
        if not any(optimizer is registered for registered in self._exchange.added.tensors.optimizers):
            self._exchange.added.tensors.optimizers.append(optimizer)

    def follow(self, optimizer: Optimizer) -> None:
        """Start before the first update, and tell the optimizer's changes from those of the script."""
        exchange = self._exchange
        self.watch(optimizer)
        if self._starts_itself and not exchange.status.started:
            self.handles.append(register_eager_pre_hook(optimizer, self._start_before_update))
        if exchange.watches_loads and not exchange.options.averages_gradients:
            self._follows_updates = True
            self.handles += [
                register_eager_pre_hook(optimizer, lambda *_: exchange.flat.before_write()),
                register_eager_post_hook(optimizer, self._after_update),
            ]

    def _after_update(self, *_: object) -> None:
        self._has_seen_update = True
        self._exchange.flat.after_write()

    def take_missed_update(self) -> bool:
        """Return whether no followed optimizer has run its hooks since the last call, as when a graph is replayed."""
        has_seen_update, self._has_seen_update = self._has_seen_update, False
        return self._follows_updates and not has_seen_update

    def step_after(self, optimizer: Optimizer) -> None:
        """Call the exchange's `step` after every step of `optimizer`."""
        self.warn_of_skipped_steps(optimizer)
        self.handles += after_each_eager_step(optimizer, self._exchange.step)

    def warn_of_skipped_steps(self, optimizer: Optimizer) -> None:
        """Warn if `GradScaler` skips a step on this worker, while synchronous peers may take it."""
        exchange = self._exchange
        if exchange.traits.collective and not exchange.options.averages_gradients and exchange.job.workers > 1:
            self.handles += after_each_step(optimizer, SkippedStepWarning(optimizer, exchange.job.rank).after_step)

    def _start_before_update(self, optimizer: Optimizer, *_: object) -> None:
        if self._starts_itself and not self._exchange.status.started:
            has_gradients = any(one.grad is not None for one in self._exchange.flat.parameters)  # unlike a closure
            if self.start_late(has_gradients):
                optimizer.zero_grad()  # they belong to the initial weights, and not to those of the running job

    def start_late(self, has_used_weights: bool) -> bool:
        """Start although no forward pass has announced the first step. Return whether the job was already running."""
        exchange, flat = self._exchange, self._exchange.flat
        flat.check()
        checksum = digest(flat.vector[: flat.parameter_size])
        if exchange.start() or exchange.steps:
            return True
        if has_used_weights and digest(flat.vector[: flat.parameter_size]) != checksum:
            exchange.job.checks.fail(
                "late_start",
                f"worker {exchange.job.rank} has begun its first step before it got the job's initial weights, because"
                " the model is compiled, in evaluation mode or never called;"
                " call exchange.start() before the training loop",
            )
        return False

    def remove(self) -> None:
        self.defer_start()
        for handle in self.handles:
            handle.remove()
