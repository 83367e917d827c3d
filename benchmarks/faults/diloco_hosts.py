"""`async_diloco` on three hosts, of which one joins late and one is killed, beside the same job without either.

Each host has one worker, which trains a byte-level GPT with Muon. Steps sleep, so that the hosts are equally fast on a
shared processor, and they almost stand still while a host starts its processes.
"""

import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from safetensors.torch import load_file
from torch import Tensor

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.joining_hosts import HostCommand, StepRecord, joinable_job
from benchmarks.common.train_command import Settings
from gosgd import MuonAdamW
from gosgd.utils.errors import UserError

_WIDTH = 48
_STEP_S, _HELD_STEP_S = 0.1, 2.0
_MBITS_PER_S = 5.0
_JOINS_AT, _KILLED_AT = 0.4, 0.5
"""Fractions of the job."""


class PacedMuon(MuonAdamW):
    """Muon whose steps are `_DEFAULT_STEP_TIME_S` apart, or `_HELD_STEP_S` while the file `hold` exists."""

    def __init__(self, params: Iterable[Tensor], lr: float, hold: str) -> None:
        hidden: list[Tensor] = []
        others: list[Tensor] = []
        for parameter in params:
            is_hidden = parameter.ndim == 2 and not any(length % _WIDTH for length in parameter.shape)
            (hidden if is_hidden else others).append(parameter)
        groups: list[dict[str, Any]] = [{"params": hidden, "muon": True}, {"params": others}]
        super().__init__(groups, lr, betas=(0.9, 0.95), weight_decay=0.1, decay="weights")
        self._hold = Path(hold)
        self._record = StepRecord()
        self._ended_at = 0.0

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Make one step, wait for its end, and record the time."""
        loss = super().step(closure)
        step_s = _HELD_STEP_S if self._hold.exists() else _STEP_S
        time.sleep(max(0.0, self._ended_at + step_s - time.monotonic()))
        self._ended_at = time.monotonic()
        self._record.add()
        return loss


def settings(steps: int, seed: int, hold: Path) -> Settings:
    """Return the job, which has `steps` steps of all hosts together."""
    schedule = {"name": "cosine", "warmup": steps // 20, "floor": 0.1}
    return {
        "name": "hosts",
        "seed": seed,
        "data": {"name": "text", "context": 32, "batch_size": 16},
        "model": {"name": "gpt", "layers": 2, "heads": 2, "width": _WIDTH},
        "optimizer": {"name": f"{__spec__.name}:PacedMuon", "lr": 0.016, "hold": str(hold), "schedule": schedule},
        "exchange": {"method": "async_diloco"},
        "train": {"steps": steps, "sampling": "independent", "clip": 1.0},
        "run": {"eval_every": steps // 4, "eval_samples": 64, "checkpoint_every": 0},
    }


@contextmanager
def _held(hold: Path) -> Iterator[None]:
    hold.touch()
    yield
    hold.unlink()


def largest_difference(hosts: list[HostCommand]) -> float:
    """Return the most by which a weight in the final model of a host differs from that of the first."""
    first, *others = (load_file(host.directory.final / "model.safetensors") for host in hosts)
    return max(float((model[name] - first[name]).abs().max()) for model in others for name in first)


def run(steps: int, seed: int, disturbed: bool) -> dict[str, Any]:
    """Run the job on hosts A and B. If it is disturbed, C joins, and then B is killed."""
    with network_namespaces.network(3) as net, joinable_job(net) as job, tempfile.TemporaryDirectory() as folder:
        for host in range(3):
            net.limit(host, _MBITS_PER_S, queue_ms=200)
        hold = Path(folder, "hold")
        with _held(hold):
            first = job.listen(settings(steps, seed, hold), workers=1)
            first.wait_until(first.steps)
            second = job.join(1)
            second.wait_until(second.steps)
        hosts = remaining = [first, second]
        if disturbed:
            first.wait_until(lambda: first.steps() + second.steps() >= _JOINS_AT * steps)
            with _held(hold):
                third = job.join(2)
                third.wait_until(third.steps)
            hosts, remaining = [first, second, third], [first, third]
            first.wait_until(lambda: sum(host.steps() for host in hosts) >= _KILLED_AT * steps)
            second.kill()
        return {
            "losses": [host.wait()["loss"] for host in remaining],
            "largest_difference": largest_difference(remaining),
            "steps": [host.steps() for host in hosts],
        }


def show(results: dict[str, Any]) -> None:
    """Print the table."""
    rows = [
        [
            name,
            ", ".join(map(str, found["steps"])),
            ", ".join(f"{loss:.4f}" for loss in found["losses"]),
            f"{found['largest_difference']:.1e}",
        ]
        for name, found in results.items()
    ]
    print(report.table(["run", "steps of the hosts", "loss on the hosts that remain", "largest difference"], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.diloco_hosts", __doc__)
    parser.add_argument("--steps", type=command_line.whole(40), default=2000, help="of all hosts together")
    parser.add_argument("--seed", type=command_line.whole(0), default=0)
    parser.add_argument("--disturbed-only", action="store_true")
    given, found = command_line.begin(parser, arguments, steps=200, disturbed_only=True)
    with command_line.mistakes(parser):
        if reason := network_namespaces.why_none():
            raise UserError(reason)
    results = {}
    for name in ("disturbed",) if given.disturbed_only else ("undisturbed", "disturbed"):
        report.progress(name)
        results[name] = run(given.steps, given.seed, name == "disturbed")
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
