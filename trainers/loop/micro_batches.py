"""Divides a step into micro-batches: a fixed number of them, or this worker's parts of the batch of `balanced_sync`."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.gossip.methods.balanced_sync.exchange import BalancedSync
from gosgd.gossip.methods.balanced_sync.membership import StoppedError
from gosgd.trainers.data.step_batches import StepBatches
from gosgd.trainers.worker.training_state import TrainingState
from gosgd.utils.errors import UserError

_MIN_BATCH_NORM_SAMPLES, _PREFERRED_BATCH_NORM_SAMPLES = 2, 4
"""Minimum micro-batch sizes with batch norm: one sample has no variance, and two or three give poor statistics."""


class MicroBatches(contextlib.AbstractContextManager[None]):
    """Yields the weights of a step's micro-batches. The context suppresses errors that lead to a retry.

    Attributes:
        wrappers: they all-reduce only in the last micro-batch.
        exchange: if set, exchanges weights between two micro-batches.
        log_weight: how much a logged value counts. It is 1, except in micro-batches whose sizes vary.
    """

    def __init__(self, count: int, batches: Sequence[StepBatches]) -> None:
        self._count, self._batches = count, batches
        self.wrappers: Sequence[DistributedDataParallel] = ()
        self.exchange: Callable[[], None] | None = None
        self.log_weight = 1

    def weights(self, may_exchange: bool) -> Iterator[float | Tensor]:
        *earlier, last = self._batches[0].weigh(self._count) if self._batches else [1 / self._count] * self._count
        for weight in earlier:
            with self.no_sync():
                yield weight
            if may_exchange and self.exchange is not None:
                self.exchange()
        yield last

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        with contextlib.ExitStack() as contexts:
            for wrapper in self.wrappers:
                contexts.enter_context(wrapper.no_sync())
            yield

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> bool | None:
        return None


class BalancedMicroBatches(MicroBatches):
    """Splits each global batch among the workers, reproducing single-process training on the full batch.

    Args:
        move_to: called with the exchange's step, which jumps if this worker rejoins its peers in the middle of a step.
    """

    def __init__(
        self,
        exchange: BalancedSync,
        state: TrainingState,
        batches: Sequence[StepBatches],
        move_to: Callable[[int], None],
    ) -> None:
        super().__init__(1, batches)
        self._exchange, self._state, self._move_to = exchange, state, move_to
        self._last_iteration: int | None = None
        self._totals = [total for regularizer in state.regularizers for total in regularizer.collect_over_passes()]
        self._min_size = max([1, *(regularizer.smallest_batch for regularizer in state.regularizers)])
        if any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in state.bare_model.modules()):
            even_split = round(state.samples_per_step)  # a larger minimum would leave some workers idle
            preferred = min(_PREFERRED_BATCH_NORM_SAMPLES, even_split)
            self._min_size = max(self._min_size, preferred, _MIN_BATCH_NORM_SAMPLES)

    def weights(self, may_exchange: bool) -> Iterator[float | Tensor]:
        exchange, batches, recorder = self._exchange, self._batches[0], self._exchange.job.clock.recorder
        if self._state.iterations == self._last_iteration:
            raise UserError(
                "got worker.micro_batches() twice in a step, expected it once with balanced_sync, which sums one"
                " gradient per step; use fully_sync"
            )
        self._last_iteration = self._state.iterations
        recorder.switch("exchange")
        for part in exchange.parts(self._load_global_batch, batches.batch_size, self._min_size, self._totals):
            weight, self.log_weight = batches.select(part), part.samples.stop - part.samples.start
            with recorder.during("compute"):
                yield weight
            if batches.slice_loader is not None and batches.slice_loader.prefetch_missed:
                exchange.skip_measurement()  # a one-off loading delay must not mark this worker as slow
        recorder.switch("compute")
        self.log_weight = 1
        self._move_to(exchange.steps)
        for regularizer in self._state.regularizers:
            regularizer.end_passes()

    def _load_global_batch(self, step: int) -> int:
        if step >= self._state.steps:  # this worker rejoined after its peers had finished training
            raise StoppedError("the other workers have taken the last step")
        self._move_to(step)
        return self._batches[0].load_global_batch(step)

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        return error is not None and self._exchange.retries_after(error)
