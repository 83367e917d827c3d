"""Splits the test set among synchronous workers. The methods are collectives, which every worker must call."""

import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, Protocol

from torch import Tensor, nn

from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard, local_part
from gosgd.trainers.checkpoints.model_state import unexchanged_state
from gosgd.trainers.data.batch import Batch, tensors_of
from gosgd.trainers.data.sampling.evaluation_shard import EvaluationShard
from gosgd.trainers.evaluation.held_out_digest import tensor_crc32
from gosgd.trainers.evaluation.held_out_metrics import MetricSums
from gosgd.trainers.evaluation.same_held_out import HeldOutSet
from gosgd.trainers.torch_settings.rng_state import temporary_seed

_log = logging.getLogger("gosgd")
_HEARTBEAT_INTERVAL_S = 5.0
"""Heartbeat interval during evaluation, so that workers that finish early do not hit the process group timeout."""
_STILL_EVALUATING = "busy"


class _TestSet(HeldOutSet, Protocol):
    """The built-in trainer's `Data`, or the `eval_data` of a loop."""

    def test_batches(self, most: int | None, shard: EvaluationShard) -> Iterator[Any]: ...


class _WorkerSets(Protocol):
    differ_by_worker: bool

    def local_batches(self, most: int | None) -> Iterator[Any]: ...


class ShardedEvaluation:
    """Evaluates this worker's shard of the held-out data, and gathers the results of all workers.

    Args:
        processes: this worker's FSDP2 processes, which all evaluate the same samples.
    """

    def __init__(
        self, exchange: Exchange, model: nn.Module, data: _TestSet, test_sets: _WorkerSets, processes: Shard
    ) -> None:
        self._exchange = exchange
        self._model = model
        self._data = data
        self._fsdp_shard = processes
        self._held_out_sets = test_sets
        self._has_logged_fallback = False

    def assign(self) -> EvaluationShard | None:
        """Wait for all workers and return this worker's data shard, or None if the evaluation cannot be sharded."""
        ranks = self._exchange.coordination.gather_at_step(self._exchange.me.rank)
        if ranks is None or len(ranks) == 1:
            return None
        if not self._held_out_sets.differ_by_worker and not self._can_split_data():
            reason = "the held-out data has no random access or differs among the workers"
        elif not self._matches_on_all_workers(self._local_state_signature()):
            reason = "the models differ in state that is not exchanged"
        else:
            return EvaluationShard(ranks.index(self._exchange.me.rank), len(ranks))
        if not self._has_logged_fallback:
            self._has_logged_fallback = True
            _log.info("the evaluation is not sharded, because %s, or a worker has failed", reason)
        return None

    def _can_split_data(self) -> bool:
        signatures = self._exchange.coordination.gather_at_step(self._data_signature)
        data_differs = any(other != self._data_signature for other in signatures or ())
        return not self._fsdp_shard.any(signatures is None or data_differs) and self._data_signature is not None

    def _matches_on_all_workers(self, signature: list[int] | None) -> bool:
        signatures = self._exchange.coordination.gather_at_step(signature)
        return not self._fsdp_shard.any(signatures is None or any(other != signature for other in signatures))

    @cached_property
    def _data_signature(self) -> list[int] | None:
        """The held-out set's size and checksums of its first samples, to check that all ranks have the same set."""
        size = self._data.test_size()
        if size is None:
            return None
        with temporary_seed(0, self._data.device):
            return [size, *map(tensor_crc32, tensors_of(self._data.example()))]

    def _local_state_signature(self) -> list[int]:
        state = unexchanged_state(self._model, self._exchange.flat)
        # Ignore `num_batches_tracked`: it is unused in eval mode, and differs when batches are split unevenly.
        tensors = [tensor for name, tensor in state["tensors"].items() if not name.endswith("num_batches_tracked")]
        return [tensor_crc32(local_part(tensor)) for tensor in [*tensors, state["others"]]]

    def find_consensus_owner(self, has_consensus: bool) -> int | None:
        """All-gather which workers hold the averaged weights, and return the first such worker's index, or None."""
        has_consensus_by_worker = self._exchange.coordination.gather_at_step(has_consensus) or []
        return has_consensus_by_worker.index(True) if any(has_consensus_by_worker) else None

    @contextlib.contextmanager
    def consensus_weights(self, source: int, weights: Tensor | None) -> Iterator[None]:
        """Temporarily load the averaged weights from worker `source` into every worker's model.

        Args:
            weights: the flattened weights to broadcast, or None to use the source's model. Other workers pass None.
        """
        try:
            with self._exchange.coordination.broadcast_weights(source, weights):
                yield
        finally:
            self._exchange.flat.reshard()

    def sums(
        self, shard: EvaluationShard, most: int | None, measure: Callable[[Iterator[Batch]], MetricSums | None]
    ) -> list[MetricSums] | None:
        """Evaluate this worker's part of the test set, and gather all workers' metric sums; None if any worker aborts.

        Args:
            most: total sample limit across all shards; None for the whole held-out set.
            measure: returns the metric sums over batches, or None if the evaluation is aborted.
        """
        batches = (
            self._held_out_sets.local_batches(most)
            if self._held_out_sets.differ_by_worker
            else self._data.test_batches(most, shard)
        )
        local_sums = measure(self._with_heartbeats(batches))
        results = self._exchange.coordination.gather_at_step(local_sums)
        while results is not None and _STILL_EVALUATING in results:
            results = self._exchange.coordination.gather_at_step(local_sums)
        return None if results is None or None in results else [MetricSums(*result) for result in results]

    def _with_heartbeats(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        last_heartbeat = time.monotonic()
        for batch in batches:
            if self._fsdp_shard.any(time.monotonic() - last_heartbeat > _HEARTBEAT_INTERVAL_S):
                results = self._exchange.coordination.gather_at_step(_STILL_EVALUATING)
                if results is None or None in results:
                    return  # another worker aborted, so the partial result will be discarded anyway
                last_heartbeat = time.monotonic()
            yield batch
