"""Base class of the simulated clocks for synchronous and asynchronous methods."""

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from gosgd.gossip.communication.clock import Clock
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.compression.ddp_options import PowerSGDOptions, ReducedBucket
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.cluster import SimulatedCluster
from gosgd.gossip.simulation.computation import ComputationTimes, Workload
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.gossip.weights.bucket_assignment import assign_buckets, ideal_bucket_runs

_BACKWARD_FRACTION = 2 / 3
"""Fraction of a micro-batch's time spent in the backward pass, which has twice the FLOPs of the forward pass."""
_MAX_BUCKET_RUNS = 256
"""Bounds the work per step. Joining equal buckets is exact, because only the first or the last one can set the end."""


class SimulatedClock(Clock, ABC):
    """Tracks the simulated time of one worker. Time does not advance before `start`.

    Args:
        micro_batches: gradient accumulation steps. Only the last micro-batch overlaps with the gradient all-reduce.
        processes: number of DDP processes per worker.
        workload: selects the times of messages, PowerSGD and orthogonalization.

    Attributes:
        first_missed_steps: for each failed or unresponsive rank, the first step simulated without it.
    """

    simulated = True

    def __init__(
        self,
        options: SimulateConfig,
        job: Job,
        seed: int,
        micro_batches: int = 1,
        processes: int = 1,
        workload: Workload | None = None,
    ) -> None:
        self._job = job
        self.computation = ComputationTimes(options, workload or Workload())
        self.message_s = self.computation.message_s
        self._cluster = SimulatedCluster(options, job.workers, processes)
        self._step_times = StepTimes(options, job.workers, seed, self._cluster.processes)
        self._backward_fraction = _BACKWARD_FRACTION if options.backward_fraction is None else options.backward_fraction
        self._overlap_fraction = self._backward_fraction / micro_batches
        self.model_bytes = options.model_bytes
        self.has_links = options.has_links(job.workers)
        self.latency_s = options.latency_s
        self._model_size_scale = 1.0
        self._model_shapes = options.shape_counts
        self._vector_bytes = self._message_bytes = self._gradient_elements = 0
        self._has_intra_worker_ddp = False
        # For each backward pass and DDP bucket within a worker: (all-reduce seconds, fraction of the pass still left).
        self._intra_worker_buckets: list[list[tuple[float, float]]] = []
        self._step = 0
        self._is_training = False
        self.first_missed_steps: dict[int, int] = {}

    def set_model(self, parameters: Sequence[Tensor], vector_bytes: int, averages_gradients: bool) -> None:
        """Set the model size; call this before `start`. `averages_gradients` is true if DDP spans all workers."""
        self._vector_bytes = vector_bytes
        dtype = max((parameter.dtype for parameter in parameters), key=lambda one: one.itemsize, default=torch.float32)
        self._message_bytes = self.computation.message_bytes(vector_bytes, dtype)
        self._gradient_elements = sum(parameter.numel() for parameter in parameters)
        self._model_size_scale = (self.model_bytes or vector_bytes) / vector_bytes
        self._has_intra_worker_ddp = self._cluster.processes > 1 and not averages_gradients
        self._plan_intra_worker_buckets([parameters])

    def set_backward_passes(self, passes: Sequence[Sequence[Tensor]]) -> None:
        """Divide a step into equally long backward passes, each with the parameters that DDP all-reduces in it."""
        self._overlap_fraction = self._backward_fraction / max(1, len(passes))
        self._plan_intra_worker_buckets(passes)

    def _plan_intra_worker_buckets(self, passes: Sequence[Sequence[Tensor]]) -> None:
        self._intra_worker_buckets = [
            [
                (count * self._cluster.all_reduce_seconds(nbytes, [0], all_processes=True), backward_left)
                for nbytes, count, backward_left in self._gradient_buckets(reversed(parameters))
            ]
            for parameters in passes
            if parameters and self._has_intra_worker_ddp
        ]

    @abstractmethod
    def start(self, me: WorkerId, view: JobView, times: Sequence[float]) -> None:
        """Start the clock once the worker has its weights. `times` are the checkpointed simulated times, or [0]."""

    def finish(self) -> None:
        self._is_training = False

    def same_node(self, rank: int, other: int) -> bool:
        # With the default of one worker per node, no node layout was configured, so treat all peers as equally close.
        return self._cluster.workers_per_node == 1 or self._cluster.node_index(rank) == self._cluster.node_index(other)

    def crosses_link(self, rank: int, other: int) -> bool:
        return self.has_links and self._cluster.node_index(rank) != self._cluster.node_index(other)

    def simulated_bytes(self, nbytes: int) -> int:
        return round(nbytes * self._model_size_scale)

    def _share_of(self, nbytes: int) -> float:
        """Return the share of the trained model in these uncompressed bytes. It is 0 until the model is set."""
        return nbytes / self._vector_bytes if self._vector_bytes else 0.0

    def powersgd_bytes(self, hook: PowerSGDOptions, bucket: ReducedBucket) -> list[int]:
        """Return the bytes of each of a bucket's all-reduces in the timed model."""
        if not self._model_shapes:
            return list(map(self.simulated_bytes, hook.all_reduces(*bucket)))
        sizes = hook.all_reduces_of_shapes(self._model_shapes, hook.wire_dtype(bucket.parameters[0]), bucket.step)
        share = (
            sum(parameter.numel() for parameter in bucket.parameters) / self._gradient_elements
        )  # of a loop's module
        return [round(share * nbytes) for nbytes in sizes]

    def powersgd_buffer_bytes(self, buffers: Tensor) -> int:
        """Return the bytes of the timed model's buffers. A small model's share of them could outweigh the factors."""
        if not (self._model_shapes and self.model_bytes and len(buffers)):
            return self.simulated_bytes(buffers.nbytes)
        elements = sum(count * math.prod(shape) for shape, count in self._model_shapes.items())
        return max(0, round(self.model_bytes) - elements * buffers.itemsize)

    def _gradient_buckets(self, parameters: Iterable[Tensor]) -> list[tuple[int, int, float]]:
        """Return runs of equal DDP buckets: bytes, count, and the fraction of the backward pass left after the first.

        The backward pass is assumed to produce gradient bytes at a constant rate.
        """
        trainable_params = [parameter for parameter in parameters if parameter.requires_grad]
        sizes = [sum(parameter.nbytes for parameter in bucket) for bucket in assign_buckets(trainable_params)]
        runs = [(size, 1) for size in sizes]
        if self.model_bytes is not None:
            runs = ideal_bucket_runs(self.simulated_bytes(sum(sizes)), _MAX_BUCKET_RUNS)
        *offsets, total = itertools.accumulate((size * count for size, count in runs), initial=0)
        return [(size, count, 1 - (offset + size) / total) for (size, count), offset in zip(runs, offsets, strict=True)]

    def _step_seconds(self, rank: int, step: int) -> float:
        """Return the time of a worker's local step, with orthogonalization and the all-reduce among its processes."""
        seconds = compute_s = self._step_times.of(rank, step)
        for buckets in self._intra_worker_buckets:
            all_reduce_end = 0.0
            for all_reduce_s, backward_left in buckets:
                ready_time = compute_s * (1 - self._overlap_fraction * backward_left)
                all_reduce_end = max(all_reduce_end, ready_time) + all_reduce_s
            seconds = seconds - compute_s + max(compute_s, all_reduce_end)
        return seconds + self.computation.orthogonalize_s
