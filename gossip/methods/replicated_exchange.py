"""The `Exchange` interface for a multi-process worker that uses DDP internally; see replication.py."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Self

from torch.nn.utils import get_total_norm
from torch.optim import Optimizer

from gosgd.gossip.methods.base import Exchange
from gosgd.gossip.methods.replication import Replication
from gosgd.gossip.runtime.lifecycle.hooks import BeforeTrainingPass, after_each_eager_step
from gosgd.utils.errors import UserError

_GRAD_NORM_RTOL = 1e-4
"""Relative tolerance for comparing gradient norms, which different GPU models may round differently."""


class ReplicatedExchange(Replication):
    """Exchange of a worker whose processes average their gradients with DDP; `attach` and `build` return it.

    The methods mirror `Exchange`. All processes of the worker must call them together, and get the same results.

    Attributes:
        steps, job_step: the local and global step counts, as of the last `start` or `step`.
        holds_consensus: after `close`, True in all processes of the worker that holds the final averaged model.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.steps = 0
        self.job_step = 0
        self.holds_consensus = False
        self._started = False
        self._has_stepped = False
        self._closed = False
        if self.exchange is not None:  # all DDP ranks must call `start` together
            self.exchange.hooks.defer_start()
        self._start_hook = BeforeTrainingPass(self.modules, lambda: self._started or self.start())

    def watch(self, optimizer: Optimizer) -> None:
        """Register an optimizer, to warn if it trains tensors that are not averaged between workers."""
        if self.exchange is not None:
            self.exchange.hooks.watch(optimizer)

    def step_after(self, optimizer: Optimizer) -> None:
        """Call `step()` after every step of `optimizer`, until this worker leaves the job."""
        if self.exchange is not None:
            self.exchange.hooks.warn_of_skipped_steps(optimizer)
        self._hooks += after_each_eager_step(optimizer, self.step)

    def defer_start(self) -> None:
        """Disable the automatic call to `start` in the first forward pass."""
        self._start_hook.remove()

    def detach(self) -> None:
        self._start_hook.remove()
        super().detach()

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job; see `Exchange.start`."""
        self._started = True
        self._start_hook.remove()
        received_weights, self.steps, self.job_step = self.on_first(
            lambda exchange: (exchange.start(steps, interrupted), exchange.steps, exchange.counter.job_step)
        )
        return received_weights

    def step(self) -> None:
        """Average module buffers over this worker's DDP ranks, then exchange weights with other workers.

        Raises:
            UserError: the processes have different gradients in their first step, or see `Exchange.count_step`.
        """

        def step(exchange: Exchange) -> tuple[int, int]:
            exchange.step()
            return exchange.steps, exchange.counter.job_step

        if not self._has_stepped:
            self._has_stepped = self._started = True  # the exchange starts by itself if it has not yet
            self._start_hook.remove()
            self._lr_scaling.end_search()
            self._check_gradients()
        self.average_buffers()
        self.steps, self.job_step = self.on_first(step)

    def _check_gradients(self) -> None:
        """Reject a training loop without DDP, in which only the first process's samples would affect the model."""
        parameters = (parameter for module in self.modules for parameter in module.parameters())
        gradients = [p.grad for p in parameters if p.grad is not None and not p.grad.is_sparse]
        local_norm = float(get_total_norm(gradients))
        first_process_norm = self.share(local_norm)
        if any(self.shard.sum(abs(local_norm - first_process_norm) > _GRAD_NORM_RTOL * first_process_norm)):
            raise UserError(
                "got different gradients in the processes of a worker, expected DistributedDataParallel to average them"
                " over process_group; use `model = exchange.wrap(model)` and run the forward pass on the wrapped model"
            )

    def answer(self) -> None:
        """Merge weights received from peers into the model while training is paused."""
        self.on_first(lambda exchange: exchange.answer())

    def check_weights(self) -> bool:
        """Make sure that the weights have not diverged; see `Exchange.check_weights`."""
        return self.on_first(lambda exchange: exchange.check_weights())

    def progress(self, total_steps: int) -> float:
        """Return the fraction of `total_steps` that all workers together have taken, from 0 to 1."""
        return self.on_first(lambda exchange: exchange.progress(total_steps))

    def total_steps(self, earlier: bool = False) -> int:
        """Return the local steps of all workers together, with `earlier` also those before a resume."""
        return self.on_first(lambda exchange: exchange.counter.total_steps(earlier))

    def evaluates(self) -> bool:
        """Return whether this worker is the one that evaluates the averaged model."""
        return self.on_first(lambda exchange: exchange.evaluates())

    def stats(self) -> dict[str, float | None]:
        """Return communication metrics."""
        return self.on_first(lambda exchange: exchange.stats())

    def state_dict(self) -> dict[str, Any]:
        """Return the exchange's checkpoint state on this worker's DDP rank 0, and an empty dict on its other ranks."""
        state = {} if self.exchange is None else self.exchange.state_dict()
        return state | ({"processes": others} if (others := self.gather_compression_states()) else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the exchange's state on this worker's DDP rank 0. The other ranks' `state` is ignored."""
        self.on_first(lambda exchange: exchange.load_state_dict({k: v for k, v in state.items() if k != "processes"}))
        self.scatter_compression_states(state.get("processes", []) if self.exchange else [])

    @contextlib.contextmanager
    def consensus_weights(self) -> Iterator[list[int]]:
        """Temporarily load the workers' averaged weights on all DDP ranks; see `Exchange.consensus_weights`."""
        if not self._started:
            self.start()
        with contextlib.ExitStack() as stack:
            yield self.on_first(lambda exchange: stack.enter_context(exchange.consensus_weights()))
        self.share()

    def close(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        """Leave the job, and return whether this worker holds the final averaged model; see `Exchange.close`."""
        if self._closed:
            return False
        self.holds_consensus = self.on_first(lambda exchange: exchange.close(timeout_s, stay))
        self._closed = True
        self.detach()
        return self.holds_consensus

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self.close()
        finally:
            self.abandon()  # does nothing after a successful `close`
