"""Check `gosgd calibrate`, and what `gosgd explain` predicts from it, on emulated hosts. Needs root, `ip` and `tc`.

Four hosts have one worker each, which sleeps in place of a GPU. The steps of the last host take 1.5 times as long.
"""

import contextlib
import io
import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import gosgd
from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.train_command import Settings
from benchmarks.simulation.fidelity import emulated_hosts
from benchmarks.simulation.jobs import run_on, train
from gosgd.gossip.simulation.options import parse_bandwidth
from gosgd.launch.calibration.cluster_file import ClusterFile
from gosgd.launch.cli.main import main as gosgd_main

METHODS: dict[str, Settings] = {
    "ddp": {"method": "fully_sync"},
    "powersgd": {"method": "fully_sync", "compress": {"name": "powersgd", "rank": 16}},
    "persyn": {"method": "persyn", "tau": 4},
    "gosgd": {"method": "gosgd", "rho": "auto", "compress": "modulo"},
}
_SLOWDOWN = 1.5
_LAYERS, _WIDTH = 4, 512
_UNTIMED_STEPS = 4
"""One period of PerSyn, and more than PowerSGD's uncompressed steps."""
_FIGURE_TOLERANCE, _PREDICTION_TOLERANCE = 0.1, 0.15


def loop(worker: gosgd.Worker, step_times: list[float], folder: str) -> None:
    """Train 4.2 MB of weights. A third of each step passes before the backward pass, and the rest between layers."""
    step_s = step_times[worker.rank]
    starts: list[float] = []

    def sleep_until(fraction: float, *_: Tensor) -> None:  # so the CPU's own work does not lengthen the step
        time.sleep(max(0.0, starts[-1] + fraction * step_s - time.monotonic()))

    layers = [nn.Linear(_WIDTH, _WIDTH) for _ in range(_LAYERS)]
    for index, layer in enumerate(layers):
        layer.weight.register_hook(partial(sleep_until, 1 - 2 / 3 * index / _LAYERS))  # type: ignore[no-untyped-call]
    model = nn.Sequential(*layers)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    model = worker.attach(model, optimizer)
    generator = torch.Generator().manual_seed(worker.rank)
    for _ in worker.steps():
        starts.append(time.monotonic())
        Path(folder, f"starts-{worker.rank}.json").write_text(json.dumps(starts))
        sleep_until(1 / 3)
        inputs = torch.randn(2, _WIDTH, generator=generator)
        optimizer.zero_grad()
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()


@contextlib.contextmanager
def _cluster(hosts: int, mbits_per_s: float) -> Iterator[list[Callable[[], None]]]:
    with emulated_hosts(hosts, hosts) as (network, workers):
        for host in range(hosts):
            network.limit(host, mbits_per_s, queue_ms=100, also_received=True, burst_kb=64)
        yield workers


def _predicted_step_s(job: Path, cluster_file: Path, exchange: Settings) -> float:
    overrides = f"exchange={json.dumps(exchange)}", "train.steps=100000"  # as in the real run, no first steps count
    with contextlib.redirect_stdout(io.StringIO()) as output:
        if gosgd_main(["explain", str(job), *overrides, "--cluster", str(cluster_file), "--json"]):
            raise RuntimeError("gosgd explain has failed")
    return float(json.loads(output.getvalue())["cluster"]["this"]["step_s"])


def _real_step_s(folder: Path, hosts: int) -> float:
    """Return the inverse of the workers' mean step rate."""
    by_worker = [json.loads((folder / f"starts-{rank}.json").read_text())[_UNTIMED_STEPS:] for rank in range(hosts)]
    return float(statistics.harmonic_mean([(starts[-1] - starts[0]) / (len(starts) - 1) for starts in by_worker]))


def _row(reference: float, found: float, tolerance: float) -> dict[str, Any]:
    ratio = found / reference
    return {"reference": reference, "gosgd": found, "ratio": ratio, "is_close": abs(ratio - 1) <= tolerance}


def measure(hosts: int, mbits_per_s: float, step_s: float, steps: int, methods: list[str]) -> dict[str, dict[str, Any]]:
    """Compare each calibrated figure with the one that was set, and each predicted step time with a real run."""
    step_times = [*[step_s] * (hosts - 1), _SLOWDOWN * step_s]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        job, cluster_file = folder / "job.yaml", folder / "cluster.yaml"
        settings: Settings = {
            "name": "sleeping",
            "loop": {"name": "benchmarks.simulation.calibration:loop", "step_times": step_times, "folder": name},
            "train": {"steps": _UNTIMED_STEPS + steps + 1},
            "run": {"workers": hosts, "checkpoint_every": 0},
        }
        job.write_text(json.dumps(settings))
        with _cluster(hosts, mbits_per_s) as workers:
            run_on(workers, ["calibrate", str(job), "--out", str(cluster_file)], folder / "calibrate.log")
        report.progress(cluster_file.read_text())
        cluster = ClusterFile.read(cluster_file)
        assert isinstance(cluster.bandwidth, list) and isinstance(cluster.step_time, list)
        rows = {}
        for host, bandwidth in enumerate(cluster.bandwidth):
            rows[f"Mbit/s of host {host}"] = _row(mbits_per_s, 8e-6 * parse_bandwidth(bandwidth), _FIGURE_TOLERANCE)
        for host, seconds in enumerate(cluster.step_time):
            rows[f"step time of host {host}"] = _row(step_times[host], seconds, _FIGURE_TOLERANCE)
        for method in methods:
            with _cluster(hosts, mbits_per_s) as workers:
                train(settings | {"exchange": METHODS[method]}, folder / method, workers)
            predicted_s = _predicted_step_s(job, cluster_file, METHODS[method])
            rows[f"s per step of {method}"] = _row(_real_step_s(folder, hosts), predicted_s, _PREDICTION_TOLERANCE)
            report.progress(f"{mbits_per_s:g} Mbit/s, {method}: {rows[f's per step of {method}']}")
    return rows


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.calibration", __doc__)
    command.add_argument("--methods", type=command_line.some_of(METHODS), default=",".join(METHODS), help="to predict")
    command.add_argument("--hosts", type=command_line.whole(2), default=4, help="with one worker each")
    command.add_argument("--mbits", type=command_line.COUNT, nargs="+", default=[40, 200], help="the link speeds")
    command.add_argument("--step-ms", type=command_line.COUNT, default=300, help="of all hosts but the last")
    command.add_argument("--steps", type=command_line.COUNT, default=24, help="timed in each run; a multiple of 4")
    given, machine = command_line.begin(command, arguments, methods="persyn", hosts=2, mbits=[200], step_ms=50, steps=4)
    if reason := network_namespaces.why_none():
        command.error(reason)
    results = {
        f"{mbits} Mbit/s": measure(given.hosts, mbits, given.step_ms / 1e3, given.steps, given.methods.split(","))
        for mbits in given.mbits
    }
    table = [
        [link, name, f"{row['reference']:.3g}", f"{row['gosgd']:.3g}", f"{row['ratio']:.3f}", str(row["is_close"])]
        for link, rows in results.items()
        for name, row in rows.items()
    ]
    print(report.table(["link", "figure", "set or real", "calibrated or predicted", "ratio", "close enough"], table))
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
