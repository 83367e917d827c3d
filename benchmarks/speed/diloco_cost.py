"""Processor time and memory that `async_diloco` adds to a worker.

The workers are processes that make their steps in turn. A step only changes all weights, and takes no part in the time.
The time is that of `exchange.step()`: it compresses, adds, copies through shared memory and checks the weights.
The cost on a GPU is not measured. It is estimated from the operations of one period and the bytes that they touch.
"""

import time
from typing import Any
from unittest import mock

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode

import gosgd
from benchmarks.common import command_line, peak_memory, report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.training_loops import NETWORKS
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.compression import rotated_sign
from gosgd.gossip.methods.async_diloco.base_weights import BaseWeights
from gosgd.gossip.methods.async_diloco.matrices import declared_matrices
from gosgd.gossip.methods.async_diloco.packets import Header
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.worker_pool import WorkerPool

_NOISE = 1 << 20
_GPU_FLOPS, _GPU_FLOAT32_FLOPS, _GPU_BYTES_PER_S, _KERNEL_S = 1e14, 1e13, 1e12, 5e-6
"""The GPU of the estimate. Steps and Muon's iteration have the first speed, and the rotations the second."""


class Worker:
    """Process with a model and its exchange."""

    def __init__(self, rank: int, workers: int, network: str, directory: ShmDirectory, options: dict[str, Any]) -> None:
        self._model = NETWORKS[network].build()
        self._noise = 1e-4 * torch.randn(_NOISE, generator=torch.Generator().manual_seed(rank))
        self._before = peak_memory.reset()
        job = Job(rank, workers, rank, directory, supervised=True)
        self._exchange = gosgd.AsyncDiLoCo(self._model, job=job, **options)
        self._exchange.snapshots.publish_regularly(False)  # as on several hosts
        self._exchange.start()
        peak_memory.reset()  # the start maps the initial weights of the first worker, as with every method

    def step(self, rank: int) -> tuple[float, float] | None:
        """If it is this worker's turn, return the processor seconds of a pass over all weights, and of the exchange."""
        if rank != self._exchange.job.rank:
            return None
        began = time.process_time()
        for piece in torch.split(self._exchange.flat.vector, _NOISE):
            piece.add_(self._noise[: len(piece)])
        updated = time.process_time()
        self._exchange.step()
        return updated - began, time.process_time() - updated

    def copies(self) -> float:
        """Return the most resident memory that the exchange has added, in copies of the weights."""
        return (peak_memory.peak() - self._before) / self._exchange.flat.vector.nbytes


def measure(network: str, workers: int, options: dict[str, Any], periods: int) -> dict[str, Any]:
    """Return the mean times of a step, by worker and period, and the memory of each worker."""
    period = options["period"]
    with (
        job_directories(1, workers) as (directory,),
        WorkerPool(workers, Worker, workers, network, directory, options) as pool,
    ):
        turns = [*range(workers)] * (1 + periods) * period  # in the first period memory is touched for the first time
        times = torch.tensor([pool.call("step", rank)[rank] for rank in turns])[period * workers :]
        update_s, exchange_s = times.view(periods, period, workers, 2).mean(1).view(-1, 2).T.tolist()
        copies = pool.call("copies")
    return {"workers": workers, **options, "update_s": update_s, "exchange_s": exchange_s, "copies": copies}


class _Kernels(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Counts the operations that are not views or allocations, and the bytes of their arguments and results."""

    count = 0
    nbytes = 0

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        result = function(*arguments, **options or {})
        if not function.is_view and "empty" not in function.__name__:
            self.count += 1
            self.nbytes += sum(one.nbytes for one in (*arguments, result) if isinstance(one, torch.Tensor))
        return result


def count_operations(network: str, options: dict[str, Any], workers: int, tokens: int) -> dict[str, float]:
    """Return the work of one worker in a period, and the time that a GPU would need for it and for the steps."""
    flat = FlatParameters(NETWORKS[network].build())
    with mock.patch.object(rotated_sign, "_CPU_CHUNK_NUMEL", rotated_sign._GPU_CHUNK_NUMEL):
        base = BaseWeights(flat.vector, flat.parameter_size, declared_matrices(flat))
    base._compression.skips_unrotated_groups = False
    flat.vector.normal_()
    header = Header(1 / workers, options["bits"], final=False)
    rule = gosgd.AsyncDiLoCo.Options.of(**options).rule(options["period"], workers)
    with FlopCounterMode(display=False) as making, _Kernels() as made:  # type: ignore[no-untyped-call]
        packets = [base.make_packet(block, header, rule) for block in range(len(base.blocks))]
    with FlopCounterMode(display=False) as adding, _Kernels() as added:  # type: ignore[no-untyped-call]
        for block, packet in enumerate(packets):
            base.add(block, packet)
    rotating = (2 + workers) * adding.get_total_flops()  # the sender rotates in both directions
    iterating = making.get_total_flops() - 2 * adding.get_total_flops()
    nbytes = made.nbytes + workers * added.nbytes
    kernels = made.count + workers * added.count
    gpu_s = iterating / _GPU_FLOPS + rotating / _GPU_FLOAT32_FLOPS + nbytes / _GPU_BYTES_PER_S + kernels * _KERNEL_S
    steps_s = options["period"] * 6 * flat.parameter_size * tokens / _GPU_FLOPS
    return {"flops": iterating + rotating, "bytes": nbytes, "kernels": kernels, "gpu_s": gpu_s, "steps_s": steps_s}


def show(results: list[dict[str, Any]]) -> None:
    """Print the table."""
    rows = []
    for found in results:
        counted = found["counted"]
        rows.append(
            [
                *(str(found[key]) for key in ("workers", "period", "bits", "orthogonalize")),
                spread(found["period"] * seconds for seconds in found["exchange_s"]).text(2),
                f"{max(found['copies']):.2f}",
                f"{counted['flops'] / 1e12:.3g}",
                f"{counted['bytes'] / 1e9:.3g}",
                f"{counted['kernels']:,}",
                f"{1e3 * counted['gpu_s']:.0f} ms, {counted['gpu_s'] / counted['steps_s']:.1%} of the steps",
            ]
        )
    header = ["workers", "period", "bits", "orthogonalize", "s per period", "copies"]
    print(report.table([*header, "TFLOP", "GB", "kernels", "estimate for a GPU"], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.diloco_cost", __doc__)
    parser.add_argument("--model", choices=NETWORKS, default="gpt2")
    parser.add_argument("--workers", type=command_line.wholes(2), default="4")
    parser.add_argument("--period", type=command_line.COUNT, default=gosgd.AsyncDiLoCo.Options().first_period)
    parser.add_argument("--bits", type=int, choices=[1, 2], default=1)
    parser.add_argument("--outer-momentum", type=command_line.at_least_zero, default=None)
    parser.add_argument("--periods", type=command_line.COUNT, default=1)
    parser.add_argument("--tokens", type=command_line.COUNT, default=65536, help="in a step, for the estimate")
    given, found = command_line.begin(parser, arguments, model="200k", workers="2", periods=1)
    chosen = {"period": given.period, "bits": given.bits}
    if given.outer_momentum is not None:
        chosen["outer_momentum"] = given.outer_momentum
    with command_line.mistakes(parser):
        gosgd.AsyncDiLoCo.Options.of(**chosen)
    results = []
    for workers in map(int, given.workers.split(",")):
        for orthogonalize in (False, True):
            options = chosen | {"orthogonalize": orthogonalize}
            results.append(measure(given.model, workers, options, given.periods))
            results[-1]["counted"] = count_operations(given.model, options, workers, given.tokens)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
