"""An exchange method that measures the cluster instead of exchanging weights.

As a method, it sees the real steps and the real model of the built-in trainer and of any loop, under any launcher.
"""

import socket
import statistics
from collections.abc import Sequence
from typing import Any

import torch

from gosgd.gossip.communication_matrices import Schedule
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.method_config import CollectiveConfig
from gosgd.gossip.simulation.options import count_shapes, format_bandwidth
from gosgd.launch.calibration.computation import time_computation
from gosgd.launch.calibration.links import LinkMeter
from gosgd.launch.calibration.peers import Peers
from gosgd.launch.calibration.steps import StepStatistics, StepTimer
from gosgd.launch.errors import print_message
from gosgd.launch.jobs.prediction.placeholder_weights import trained_part
from gosgd.launch.process_setup import exit_on_signals

METHOD = f"{__name__}:Calibration"
_DIGITS = 3
_SMALLEST_SIZE = 1000


class Calibrated(BaseException):
    """Leaves the job with the entries of the cluster file. So it neither evaluates nor runs the code after a loop."""

    def __init__(self, entries: dict[str, Any]) -> None:
        self.entries = entries


class CalibrationConfig(CollectiveConfig):
    """The bounds on the timed steps, the job's `train.replicate`, and its own compressor."""

    method: str = METHOD
    fewest_steps: int
    most_steps: int
    processes: int
    compress: Any = None

    def exchanges(self, workers: int) -> Schedule:
        return []


class Calibration(Collective):
    """Times the local steps, then the links and the computation of messages, and raises `Calibrated`."""

    Options = CalibrationConfig
    options: CalibrationConfig
    _timer: StepTimer | None = None

    def step(self) -> None:
        self.count_step()
        options = self.options
        if self._timer is None:
            self._peers = Peers(self.job, self.group, self.flat.vector.device)
            self._timer = StepTimer(self._peers, self.flat.parameters, options.fewest_steps, options.most_steps)
            exit_on_signals()  # there is no training to save
            self._announce("the steps")
        if self._timer.end_step():
            entries = self._describe_job() | self._describe_steps(self._timer) | self._measure_links()
            raise Calibrated(_rounded(entries | self._measure_computation()))

    def _announce(self, subject: str) -> None:
        if self.job.rank == 0:
            print_message(f"timing {subject}")

    def _describe_job(self) -> dict[str, Any]:
        device, nodes = self.flat.vector.device, self._peers.nodes
        trained = trained_part(self.flat)  # as for --model-size, an EMA does not count
        host_names = self._peers.gather(socket.gethostname())
        return {
            "device": torch.cuda.get_device_name(device) if device.type == "cuda" else device.type,
            "nodes": [host_names[ranks[0]] for ranks in nodes],
            "workers_per_node": len(nodes[0]),
            "gpus_per_worker": self.options.processes,
            "model_size": f"{max(_SMALLEST_SIZE, trained.vector.nbytes)}B",
            "model_shapes": count_shapes(trained.parameters),
        }

    def _describe_steps(self, timer: StepTimer) -> dict[str, Any]:
        by_rank = self._peers.gather(timer.statistics(self.options.processes))
        workers = [StepStatistics(*by_rank[rank]) for ranks in self._peers.nodes for rank in ranks]
        return {
            "step_time": [worker.step_time for worker in workers],
            "jitter": statistics.fmean(worker.jitter**2 for worker in workers) ** 0.5,
            "backward_fraction": statistics.median(worker.backward_fraction for worker in workers),
        }

    def _measure_links(self) -> dict[str, Any]:
        entries: dict[str, Any] = {}
        if self.job.workers == 1:
            return entries
        self._announce("the network")
        meter, nodes = LinkMeter(self._peers), self._peers.nodes
        if len(nodes) > 1:
            links = meter.between_nodes()
            entries["bandwidth"] = [format_bandwidth(link.bytes_per_s, _DIGITS) for link in links]
            entries["latency"] = statistics.median(link.latency_s for link in links)
        # The all-reduce within a replicated worker is part of its step time, and must not be simulated again.
        if len(nodes[0]) > 1 and self.options.processes == 1:
            link = meter.within_nodes()
            entries["intra_node_bandwidth"] = format_bandwidth(link.bytes_per_s, _DIGITS)
            entries["intra_node_latency"] = link.latency_s
        return entries

    def _measure_computation(self) -> dict[str, Any]:
        self._announce("the codecs, PowerSGD and orthogonalization")
        compression = None if self.options.compress is None else Compression(self.options.compress)
        return dict(_medians(self._peers.gather(time_computation(self.flat, compression))))


def _medians(by_worker: Sequence[Any]) -> Any:
    """Return the median of each number that all workers have."""
    if not isinstance(by_worker[0], dict):
        return statistics.median(by_worker)
    common_keys = [key for key in by_worker[0] if all(key in own for own in by_worker)]
    return {key: _medians([own[key] for own in by_worker]) for key in common_keys}


def _rounded(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _rounded(one) for key, one in value.items()}
    if isinstance(value, list):
        return list(map(_rounded, value))
    return float(f"{value:.{_DIGITS}g}") if isinstance(value, float) else value
