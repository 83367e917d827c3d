"""What a training loop supplies so that the worker can score and save its model."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints.best_model import SelectionCriterion
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.run_files.run_summary import RunSummary


class MetricSums(NamedTuple):
    """The loss and metrics of a task, summed over a set of samples or tokens."""

    totals: dict[str, float]  # sums by metric name
    terms: float  # number of samples or tokens that were summed
    confusion: Sequence[Sequence[int]] = ()  # sparse confusion matrix: rows of [true class, predicted class, count]
    counts: dict[str, float] | None = None  # for a loop, what each of the totals is divided by


class Sharding(Protocol):
    """Splits an evaluation among synchronous workers; see `ShardedEvaluation`."""

    def assign(self) -> Any | None: ...

    def find_consensus_owner(self, has_consensus: bool) -> int | None: ...

    def consensus_weights(self, source: int, weights: Tensor | None) -> AbstractContextManager[None]: ...

    def sums(
        self, shard: Any, most: int | None, measure: Callable[[Iterator[Any]], MetricSums | None]
    ) -> list[MetricSums] | None: ...


class Evaluator(ABC):
    """Scores and saves whichever weights the model holds. Between batches, the worker serves peers and signals.

    Attributes:
        step: the step that is being evaluated. The services set it before they call `batches` and `measure`.
    """

    step = 0
    is_pretrained = False
    evaluates_local_models = False
    has_partition = False
    sharding: Sharding | None = None
    model_metadata: Mapping[str, str]  # what a saved model stores beside its weights

    @abstractmethod
    def connect(self, exchange: Exchange, writers: ShardWriters) -> None:
        """Prepare to evaluate together with the other workers. The services call nothing else before this."""

    @abstractmethod
    def batches(self, most: int | None = None, local: bool = False) -> Iterator[Any]:
        """Return up to `most` held-out samples of the job, or only of this worker, in batches for `measure`."""

    @abstractmethod
    def measure(self, batches: Iterator[Any]) -> MetricSums: ...

    @abstractmethod
    def metrics(self, sums: Sequence[MetricSums]) -> dict[str, float]:
        """Combine the results of `measure` for disjoint samples."""

    @abstractmethod
    def criterion(self) -> SelectionCriterion:
        """Return what `train.monitor` compares."""

    @abstractmethod
    def export(self, folder: Path, metadata: Mapping[str, str]) -> None:
        """Write the model's files, or raise `OSError`. Every process of a sharded worker calls this."""

    @abstractmethod
    def add_to_summary(self, summary: RunSummary, sums: Sequence[MetricSums]) -> None:
        """Describe the final evaluation. `sums` is empty if it was interrupted."""
