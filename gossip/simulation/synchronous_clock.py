"""Simulated time for synchronous methods. Their results do not depend on timing, so workers need no scheduling."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.compression.ddp_options import PowerSGDOptions, ReducedBucket
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.computation import Workload
from gosgd.gossip.simulation.link_reservations import LinkReservations
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.simulated_clock import SimulatedClock
from gosgd.gossip.weights.weight_means import all_reduce_bytes


class SynchronousClock(SimulatedClock):
    """A clock with which each worker computes the simulated times of all workers.

    `device` is the communication device of the default process group, and `batch_size` is the micro-batch size.
    """

    def __init__(
        self,
        options: SimulateConfig,
        job: Job,
        seed: int,
        device: torch.device,
        batch_size: int,
        micro_batches: int,
        processes: int = 1,
        workload: Workload | None = None,
    ) -> None:
        super().__init__(options, job, seed, micro_batches, processes, workload)
        self._device = device
        self._samples_per_step = batch_size * micro_batches
        self._in_background = False
        self._background_work_s = np.zeros(job.workers)
        self._worker_times = np.zeros(job.workers)
        self._step_durations = np.zeros(job.workers)  # each worker's compute time in the current step
        self._step_start_time = 0.0
        self._active_ranks: Collection[int] = range(job.workers)
        self._reservations = LinkReservations(self._cluster.network())  # only rank 0 keeps them up to date
        # An all-reduce needs the links of all workers, so it runs after earlier transfers and before later ones.
        self._last_transfer_end = self._last_all_reduce_end = 0.0

    def start(self, me: WorkerId, view: JobView, times: Sequence[float]) -> None:
        self._worker_times[:] = times if len(times) == len(self._worker_times) else max(times)
        self._is_training = True

    def now(self) -> float:
        return float(self._worker_times[self._job.rank])

    def times(self) -> list[float]:
        return list(map(float, self._worker_times))

    def network_state(self) -> dict[str, Any]:
        ends = [float(self._last_transfer_end), float(self._last_all_reduce_end)]
        return {"ends": ends, "reservations": self._reservations.state_dict()}

    def load_network_state(self, state: dict[str, Any]) -> None:
        self._last_transfer_end, self._last_all_reduce_end = state["ends"]
        self._reservations.load_state_dict(state["reservations"])

    def begin_step(self, step: int) -> None:
        self._step = step
        self._step_start_time = self.now()
        self._step_durations = self._all_step_seconds(step)
        self._worker_times += self._step_durations
        self.recorder.simulate_compute(self._step_start_time, self.now())

    def _all_step_seconds(self, step: int) -> np.ndarray:
        if self._intra_worker_buckets:
            return np.array([self._step_seconds(rank, step) for rank in range(self._job.workers)])
        return self._step_times.for_all_ranks(step) + self.computation.orthogonalize_s

    def _work(self, seconds: float | np.ndarray) -> None:
        """Let the workers compute. The work of a background exchange delays both that exchange and the training."""
        self._worker_times += seconds
        self._background_work_s += seconds

    def all_reduce(self, nbytes: int) -> None:
        self._all_reduce_weights(self.simulated_bytes(nbytes), self._share_of(nbytes))

    def _all_reduce_weights(self, nbytes: int, share: float) -> None:
        if self._is_training and nbytes:
            share *= len(self._active_ranks) > 1
            self._work(share * self.computation.write_s)
            start = max(self._worker_times.max(), self._last_transfer_end)
            end = self._simulate_all_reduce(start, nbytes, all_processes=False)
            self._worker_times[:] = self._last_transfer_end = self._last_all_reduce_end = end
            self._work(share * self.computation.merge_s)
            self._add_ddp_broadcast_time(nbytes)

    def all_reduce_gradients(self, parameters: Iterable[Tensor], share: float = 1.0) -> None:
        end, parameters = 0.0, list(parameters)
        pass_durations = np.maximum(0.0, self._step_durations - self.computation.orthogonalize_s)
        for nbytes, count, backward_left in self._gradient_buckets(parameters):
            ready_times = self._worker_times - self._overlap_fraction * pass_durations * backward_left
            start = max(end, ready_times.max())
            end = self._simulate_all_reduce(start, round(share * nbytes), all_processes=True, count=count)
        self._worker_times[:] = end
        self._work_on_gradients(parameters, self.message_s)

    def all_reduce_powersgd(self, hook: PowerSGDOptions, buckets: Iterable[ReducedBucket], buffers: Tensor) -> None:
        for bucket in buckets:
            for nbytes in self.powersgd_bytes(hook, bucket):
                self._worker_times[:] = self._simulate_all_reduce(self._worker_times.max(), nbytes, all_processes=True)
            powersgd_s = self.computation.powersgd_s if bucket.step >= hook.start_step else 0.0
            self._work_on_gradients(bucket.parameters, self.message_s + powersgd_s)
        self._all_reduce_weights(self.powersgd_buffer_bytes(buffers), self._share_of(buffers.nbytes))

    def _work_on_gradients(self, parameters: Sequence[Tensor], whole_model_s: float) -> None:
        """One GPU alone has no DDP, and so neither buckets nor hooks."""
        if whole_model_s and len(self._active_ranks) * self._cluster.processes > 1:
            trained = sum(parameter.numel() for parameter in parameters if parameter.requires_grad)
            self._work(whole_model_s * trained / self._gradient_elements)

    def _simulate_all_reduce(self, start: float, nbytes: int, all_processes: bool, count: int = 1) -> float:
        end = start + count * self._cluster.all_reduce_seconds(nbytes, self._active_ranks, all_processes)
        if len(self._active_ranks) > 1:
            sent_bytes = count * all_reduce_bytes(nbytes, len(self._active_ranks))
            self.recorder.simulate_message((self._job.rank + 1) % self._job.workers, sent_bytes, start, end)
        return end

    def _add_ddp_broadcast_time(self, nbytes: int) -> None:
        if not self._in_background:
            self._worker_times += self._cluster.broadcast_seconds(nbytes)

    def all_gather(self) -> None:
        if self._is_training and len(self._active_ranks) > 1:
            self._worker_times[:] = self._worker_times.max() + (
                self._cluster.latency_s if self._cluster.nodes > 1 else 0.0
            )

    def exchange(
        self, senders: Sequence[int], receivers: Sequence[int], nbytes: int, group: dist.ProcessGroup | None = None
    ) -> None:
        if not self._is_training or not len(senders):
            return
        share = nbytes / self._message_bytes if self.message_s else 0.0
        self._work(share * self.computation.write_s * np.bincount(senders, minlength=self._job.workers))
        # Computing the arrival times takes long with many workers, so rank 0 does it and broadcasts the result.
        if self._job.rank == 0:
            ready_times = np.maximum(self._worker_times, self._last_all_reduce_end).tolist()
            time_spans = np.array(
                self._reservations.add_exchange(senders, receivers, self.simulated_bytes(nbytes), ready_times)
            )
        else:
            time_spans = np.empty((len(senders), 2))
        time_spans = self._broadcast_from_rank_0(time_spans, group)
        self._last_transfer_end = max(self._last_transfer_end, time_spans.max())
        for ranks in (senders, receivers):
            np.maximum.at(self._worker_times, ranks, time_spans[:, 1])
        self._work(share * self.computation.merge_s * np.bincount(receivers, minlength=self._job.workers))
        for index in np.flatnonzero(np.equal(senders, self._job.rank)).tolist():
            self.recorder.simulate_message(receivers[index], self.simulated_bytes(nbytes), *time_spans[index])
        self._add_ddp_broadcast_time(self.simulated_bytes(nbytes))

    def _broadcast_from_rank_0(self, values: np.ndarray, group: dist.ProcessGroup | None) -> np.ndarray:
        tensor = torch.from_numpy(values).to(self._device)
        dist.broadcast(tensor, group=group, group_src=0)
        return tensor.cpu().numpy()

    def in_background(self, report: Callable[[], None]) -> list[float]:
        start_times = self._worker_times.copy()
        self._in_background = True
        self._background_work_s[:] = 0.0
        report()
        self._in_background = False
        end_times, self._worker_times = self.times(), start_times + self._background_work_s
        return end_times

    def wait_for_background(self, ends: Sequence[float], nbytes: int | None = None) -> None:
        if self._is_training and ends:
            self._worker_times = np.maximum(self._worker_times, ends)
            self._add_ddp_broadcast_time(self.simulated_bytes(self._vector_bytes if nbytes is None else nbytes))

    def compute_seconds(self, samples: int, measured: float) -> float:
        return float(self._step_durations[self._job.rank]) * samples / self._samples_per_step

    def step_began(self) -> float:
        return self._step_start_time

    def divide_step(self, began: float, seconds: Mapping[int, float]) -> None:
        if began > self._step_start_time:  # this worker has rejoined after missing steps that its peers took
            self.first_missed_steps.setdefault(self._job.rank, self._step)
        for rank in range(self._job.workers):
            self._step_durations[rank] = seconds.get(rank, 0.0)
            if rank not in seconds:
                self.first_missed_steps.setdefault(rank, self._step)
        self._active_ranks = list(seconds)
        self._worker_times = began + self._step_durations
        self.recorder.simulate_compute(began, self.now())
