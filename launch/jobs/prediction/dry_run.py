"""A simulated clock on which one process replays the communication of all workers, without training."""

import statistics
from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.rules import UpdateRule
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.synchronous_clock import SynchronousClock
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.weight_means import all_reduce_bytes
from gosgd.launch.jobs.prediction.placeholder_weights import trained_part
from gosgd.trainers.config import RunConfig
from gosgd.trainers.simulation import workload_of
from gosgd.utils.errors import UserError

ROUNDS = 60
"""The number of replayed exchanges. It is a multiple of most time-varying topologies' periods."""
_SAMPLED_STEPS = 240
_DUMMY_MODEL_NUMEL = 2**24


class StepCost(NamedTuple):
    """The fields of `Prediction`, and what qualifies them."""

    node_bytes: float
    step_s: float
    skipped: float = 0.0
    bytes_are_upper_bound: bool = False
    longest_exchange_s: float = 0.0  # of a synchronous method
    period: float | None = None  # with an automatic rate, the steps in which a worker sends all its weights once
    warmup_s: float = 0.0  # extra time of PowerSGD's uncompressed steps; `step_s` spreads it over `train.steps`, if set
    note: str = ""  # what the prediction assumes


def check_rule(rule: UpdateRule | None, modelled: type[UpdateRule] | None = None) -> None:
    """Raise `UserError` for a rule that has no cost model. Even a subclass of `modelled` may send anything."""
    if rule is not None and type(rule) is not modelled:
        raise UserError(f"the rule {type(rule).__name__} has no cost model; train it with a simulate section")


class DryRun(SynchronousClock):
    """The model and the cluster of a job. Without `flat`, the model has float32 parameters and no buffers."""

    def __init__(
        self, run: RunConfig, exchange: MethodConfig, options: SimulateConfig, flat: FlatParameters | None
    ) -> None:
        self.run, self.options, self.workers = run, options, run.run.workers
        self.knows_shapes = flat is not None or options.model_shapes is not None
        self.flat = flat or FlatParameters(nn.ParameterList([torch.empty(_DUMMY_MODEL_NUMEL, device="meta")]))
        job = Job(0, self.workers, 0, cast(Any, None), supervised=False)  # no shared-memory directory needed
        train, workload = run.train, workload_of(run, exchange)
        super().__init__(
            options, job, run.seed, torch.device("cpu"), 1, train.grad_accum_steps, train.processes, workload
        )
        self.set_model(self.flat.parameters, self.flat.vector.nbytes, exchange.averages_gradients)
        self.cluster = self._cluster
        self._is_training = True

    def of_trained_tensors(self, exchange: MethodConfig) -> DryRun:
        """Return the dry run of a method that averages gradients, and so sends nothing of an EMA."""
        if (flat := trained_part(self.flat)) is self.flat:
            return self
        size = self.model_bytes and f"{self.simulated_bytes(flat.vector.nbytes)}B"
        share = flat.vector.nbytes / self.flat.vector.nbytes
        times = self.options.scaled_times(share, ("write_time", "merge_time"))
        return DryRun(self.run, exchange, self.options.model_copy(update={"model_size": size} | times), flat)

    def _broadcast_from_rank_0(self, values: np.ndarray, group: dist.ProcessGroup | None) -> np.ndarray:
        return values

    def step_seconds(self, step: int) -> np.ndarray:
        """Return each worker's time for a step, shape [workers]."""
        if not self.options.jitter and not isinstance(self.options.step_time, str):
            return self._first_step_s
        return self._all_step_seconds(step)

    @cached_property
    def _first_step_s(self) -> np.ndarray:
        return self._all_step_seconds(0)

    @cached_property
    def sampled_step_s(self) -> np.ndarray:
        """The times of the first steps, shape [steps, workers]."""
        return np.array([self.step_seconds(step) for step in range(_SAMPLED_STEPS)])

    @property
    def mean_step_s(self) -> np.ndarray:
        return np.asarray(self.sampled_step_s.mean(0))

    @property
    def has_stragglers(self) -> bool:
        return bool(np.ptp(self.sampled_step_s))

    def compute(self, steps: range) -> None:
        """Advance all workers from `steps.start` to `steps.stop`. With a stride, the steps are only sampled."""
        for step in steps:
            self._worker_times += min(steps.step, steps.stop - step) * self.step_seconds(step)

    def compute_time(self, rank: int, steps: range) -> float:
        """Return one worker's time for some steps, from a sample if they are many."""
        return len(steps) * statistics.fmean(self._step_seconds(rank, step) for step in steps[:ROUNDS])

    def end_time(self) -> float:
        return float(max(*self.times(), self._last_transfer_end))

    def link_bytes_per_s(self) -> list[float]:
        """Return each node's bandwidth through the network cards that its workers use."""
        cluster = self.cluster
        used_cards = len({cluster.card(rank) for rank in range(cluster.workers_per_node)})
        return [rate * used_cards / cluster.links_per_node for rate in cluster.bytes_per_s[:-1]]

    def require_bandwidth(self, setting: str) -> None:
        if self.run.simulate is None and self.options.bandwidth is None and self.cluster.nodes > 1:
            raise UserError(f"{setting} depends on the bandwidth and the step time")

    def all_reduce_bytes(self, nbytes: int, gpus: int) -> int:
        return all_reduce_bytes(self.simulated_bytes(nbytes), gpus) if self._cluster.nodes > 1 else 0

    def bytes_by_card(self, senders: Sequence[int], receivers: Sequence[int], nbytes: int) -> np.ndarray:
        """Return the bytes that each network card sends, shape [nodes, cards]."""
        cluster = self._cluster
        sources, targets = np.array([cluster.card(rank) for rank in range(self.workers)]).take([senders, receivers])
        leaves_node = sources // cluster.links_per_node != targets // cluster.links_per_node
        counts = np.bincount(sources[leaves_node], minlength=cluster.nodes * cluster.links_per_node)
        return counts.reshape(cluster.nodes, -1) * float(self.simulated_bytes(nbytes))
