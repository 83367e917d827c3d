"""Seconds per step with `overlap_steps`, beside DDP, Decent-DP and torchft. Needs root, `ip` and `tc`.

Each worker has a network namespace with a limited uplink. All arms of a case run in turn, once per repeat. The arms of
Decent-DP need `pip install decent-dp==0.2.3`. The case `streaming` compares the arms of Streaming DiLoCo instead.
"""

import importlib.util
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.multiprocessing.spawn import start_processes

import gosgd
from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.torchft_job import require_torchft, streaming_diloco


class Case(NamedTuple):
    """An MLP of four square layers on a network.

    Attributes:
        sleep_s: sleeps per step in place of a GPU's work, a third of them in the forward pass.
        bucket_mb: for DDP and Decent-DP, so that each layer is one bucket.
    """

    hosts: int
    mbits_per_s: float
    width: int
    batch_size: int
    sleep_s: float
    bucket_mb: float
    steps: int


CASES = {
    "1MB": Case(hosts=4, mbits_per_s=50, width=250, batch_size=2, sleep_s=0.2, bucket_mb=0.2, steps=40),
    "1MB_tight": Case(hosts=4, mbits_per_s=45, width=250, batch_size=2, sleep_s=0.2, bucket_mb=0.2, steps=40),
    "25M": Case(hosts=4, mbits_per_s=1000, width=2500, batch_size=2, sleep_s=1.0, bucket_mb=20, steps=8),
    "streaming": Case(hosts=4, mbits_per_s=120, width=2500, batch_size=2, sleep_s=0.4, bucket_mb=25, steps=32),
    "compute": Case(hosts=2, mbits_per_s=1000, width=1000, batch_size=1024, sleep_s=0.0, bucket_mb=3, steps=16),
}
_ONE_PEER = {"method": "matrix", "schedule": "one_peer_exponential"}
_DILOCO: dict[str, Any] = {"method": "diloco", "tau": 16, "blocks": 4, "overlap_steps": 3, "alpha": 0.5}
"""One block per layer, with the longest delay that torchft allows."""
_UNTIMED_MBITS_PER_S = 10_000
_LINK_FRACTIONS = {"diloco": 1, "diloco_int4": 1 / 6}
ARMS: dict[str, dict[str, Any]] = {
    "alone": {},
    "ddp": {},
    "one_peer": _ONE_PEER,
    "one_peer_overlap": _ONE_PEER | {"overlap_steps": 1},
    "decent_one_peer": {"topology": "one-peer-exp"},
    "persyn": {"method": "persyn", "tau": 1},
    "persyn_overlap": {"method": "persyn", "tau": 1, "overlap_steps": 1},
    "decent_complete": {"topology": "complete"},
    "persyn2": {"method": "persyn", "tau": 2},
    "persyn2_overlap": {"method": "persyn", "tau": 2, "overlap_steps": 2},
    "diloco": _DILOCO,
    "diloco_torchft": {},
    "diloco_int4": _DILOCO | {"compress": "int4"},
}
_LAYERS, _WARMUP_STEPS, _LEARNING_RATE = 4, 4, 0.01


class SleepingLinear(nn.Linear):
    """Sleeps in its forward pass, and twice as long before its backward pass."""

    def __init__(self, case: Case) -> None:
        super().__init__(case.width, case.width)
        self._forward_s = case.sleep_s / 3 / _LAYERS

    def forward(self, inputs: Tensor) -> Tensor:
        outputs = super().forward(inputs)
        if self._forward_s:
            time.sleep(self._forward_s)
            outputs.register_hook(lambda _: time.sleep(2 * self._forward_s))  # type: ignore[no-untyped-call]
        return outputs


def _with_decent_dp(model: nn.Module, case: Case, topology: str) -> nn.Module:
    from decent_dp.ddp import DecentralizedDataParallel
    from loguru import logger

    def optimizer(named: list[tuple[str, Tensor]]) -> torch.optim.Optimizer:
        return torch.optim.SGD([parameter for _, parameter in named], lr=_LEARNING_RATE)

    logger.remove()
    wrapped: nn.Module = DecentralizedDataParallel(
        model, optimizer, topology=topology, bucket_size_in_mb=case.bucket_mb
    )
    return wrapped


def _limit(network: network_namespaces.Network, host: int, mbits_per_s: float) -> None:
    network.limit(host, mbits_per_s, queue_ms=20, burst_kb=max(32, round(0.64 * mbits_per_s)))


def _train(rank: int, case: Case, arm: str, network: network_namespaces.Network, result: Path) -> None:
    network_namespaces.move_to(network.names[rank])
    os.environ.update(MASTER_ADDR=network.addresses[0], MASTER_PORT="29500", GLOO_SOCKET_IFNAME="eth0")
    os.environ.update(WORLD_SIZE=str(case.hosts), RANK=str(rank), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(*(SleepingLinear(case) for _ in range(_LAYERS)))
    torch.manual_seed(1 + rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=_LEARNING_RATE)
    options = ARMS[arm]
    exchange = gosgd.attach(model, optimizer, **options) if "method" in options else None
    torchft = None
    if arm == "diloco_torchft":
        outer = {"outer_lr": 0.7, "outer_momentum": 0.9}
        torchft, _ = streaming_diloco(model, list(model), optimizer, _DILOCO | outer, network.addresses[rank])
    wrapped: nn.Module = model
    if arm == "ddp":
        wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=case.bucket_mb)
    elif "topology" in options:
        wrapped = _with_decent_dp(model, case, **options)
    if exchange is not None and arm in _LINK_FRACTIONS:
        exchange.start()  # the broadcast would take minutes on this link
        _limit(network, rank, case.mbits_per_s * _LINK_FRACTIONS[arm])
    for step in range(-_WARMUP_STEPS, case.steps):
        if step == 0:
            start_time, start_cpu_s = time.perf_counter(), time.process_time()
        wrapped(torch.randn(case.batch_size, case.width)).square().sum(1).mean().backward()
        if "topology" not in options:  # Decent-DP updates the weights in the backward pass
            optimizer.step()
            optimizer.zero_grad()
    seconds = (time.perf_counter() - start_time) / case.steps
    cpu_s = (time.process_time() - start_cpu_s) / case.steps
    peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
    if rank == 0:
        torch.save([seconds, cpu_s, peak_mb, nn.utils.parameters_to_vector(model.parameters()).detach()], result)
    dist.barrier()
    _limit(network, rank, _UNTIMED_MBITS_PER_S)  # the final average is not timed
    if torchft is not None:
        assert torchft.manager.num_participants() == case.hosts
    if exchange is not None:
        exchange.close()
    for work in getattr(wrapped, "_comm_ops", ()):  # Decent-DP has no call that ends its last exchange
        work.wait()
    dist.barrier()


def run_arm(case: Case, arm: str, result: Path) -> None:
    """Write the seconds and CPU seconds per step, the peak memory in MB and the last weights of worker 0 to a file."""
    with network_namespaces.network(case.hosts) as network:
        for host in range(case.hosts):
            _limit(network, host, _UNTIMED_MBITS_PER_S if arm in _LINK_FRACTIONS else case.mbits_per_s)
        start_processes(_train, (case, arm, network, result), case.hosts, start_method="fork")  # type: ignore[no-untyped-call]


def measure(case: Case, arms: list[str], repeats: int) -> dict[str, dict[str, Any]]:
    """Return each arm's times and memory, and the largest difference of its weights from those of `decent_complete`."""
    results: dict[str, dict[str, Any]] = {arm: {"seconds": [], "cpu_s": []} for arm in arms}
    weights = {}
    with tempfile.TemporaryDirectory() as folder:
        for arm in repeats * arms:
            run_arm(case, arm, Path(folder, arm))
            # Weights that this process has read would count in the memory of its forks.
            seconds, cpu_s, results[arm]["peak_mb"], weights[arm] = torch.load(Path(folder, arm), mmap=True)
            results[arm]["seconds"].append(seconds)
            results[arm]["cpu_s"].append(cpu_s)
            report.progress(f"{arm}: {seconds:.4f} s")
        for arm in arms if "decent_complete" in arms else ():
            results[arm]["difference"] = float((weights[arm] - weights["decent_complete"]).abs().max())
    return results


def measure_checkout(checkout: Path, case_name: str, arms: list[str], repeats: int) -> dict[str, dict[str, Any]]:
    """Run this file with the gosgd in `checkout`, and return the results of gosgd's arms."""
    own_arms = ",".join(arm for arm in arms if "method" in ARMS[arm])
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "results.json")
        options = [f"--cases={case_name}", f"--arms={own_arms}", f"--repeats={repeats}", f"--json={output}"]
        environment = os.environ | {"PYTHONPATH": str(checkout)}
        subprocess.run([sys.executable, __file__, *options], env=environment, stdout=subprocess.DEVNULL, check=True)
        results = json.loads(output.read_text())["results"][case_name]
    return {f"{arm}, before": result for arm, result in results.items()}


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("speed.overlap", __doc__)
    command.add_argument("--cases", type=command_line.some_of(CASES), default=",".join(CASES), help="models and links")
    command.add_argument("--arms", type=command_line.some_of(ARMS), default=",".join(ARMS), help="methods to compare")
    command.add_argument("--repeats", type=command_line.COUNT, default=3, help="runs of each arm")
    command.add_argument("--before", type=Path, metavar="DIR", help="checkout of another version to run as well")
    given, machine = command_line.begin(command, arguments, cases="1MB", arms="one_peer_overlap", repeats=1)
    if reason := network_namespaces.why_none():
        command.error(reason)
    if "decent" in given.arms and given.cases != "streaming" and importlib.util.find_spec("decent_dp") is None:
        command.error("Decent-DP is not installed; run pip install decent-dp==0.2.3, or choose other --arms")
    if "torchft" in given.arms and "streaming" in given.cases:
        require_torchft("other --arms")
    if given.before and not (given.before / "gosgd").is_dir():
        command.error(f"--before: got {given.before}, expected a checkout of gosgd")
    torch.set_num_threads(1)
    importlib.import_module("torch._dynamo")  # otherwise the optimizer of each fork does
    results = {}
    for name in given.cases.split(","):
        case = CASES[name]._replace(steps=2) if given.quick else CASES[name]
        arms = [arm for arm in given.arms.split(",") if arm == "alone" or ("diloco" in arm) == (name == "streaming")]
        results[name] = measure(case, arms, given.repeats)
        if given.before:
            results[name] |= measure_checkout(given.before, name, arms, given.repeats)
        rows = []
        for arm, result in results[name].items():
            difference = f"{result['difference']:.1e}" if "difference" in result else ""
            times = [report.spread(result[key]).text(4) for key in ("seconds", "cpu_s")]
            rows.append([arm, *times, f"{result['peak_mb']:.0f}", difference])
        header = [name, "seconds per step", "CPU seconds", "peak MB", "weights minus decent_complete's"]
        print(report.table(header, rows), flush=True)
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
