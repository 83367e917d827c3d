"""Compare the prediction of `gosgd explain` with jobs on two emulated nodes. Needs root, `ip` and `tc`.

Each node is a network namespace whose processes share a limited link, and sleep for their step time. Bytes come from
the counter of the node's network interface.
"""

import contextlib
import io
import json
import os
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.train_command import Settings
from benchmarks.simulation.fidelity import MBITS_PER_S, compare, job, on_hosts
from gosgd.launch.cli.main import main as gosgd

_NODES, _STEP_S, _WARMUP_STEPS = 2, 0.4, 6
_ONE_PEER: Settings = {"method": "matrix", "schedule": "one_peer_exponential"}
METHODS: dict[str, Settings] = {
    "ddp": {"method": "fully_sync"},
    "persyn": {"method": "persyn", "tau": 4},
    "gosgd": {"method": "gosgd", "rho": 0.25},
    "flat": _ONE_PEER,
    "hierarchical": _ONE_PEER,
    "hierarchical_overlap": _ONE_PEER | {"overlap_steps": 1},
}


class CountingSGD(torch.optim.SGD):
    """Before each forward pass, it records the time and the bytes that its node has sent, and sleeps."""

    def __init__(self, params: Iterable[Any], lr: float, folder: str) -> None:
        super().__init__(params, lr=lr)
        self._folder = folder

    def zero_grad(self, set_to_none: bool = True) -> None:
        super().zero_grad(set_to_none)
        with Path(self._folder, f"{os.getpid()}.counts").open("a") as file:
            print(time.monotonic(), int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text()), file=file)
        time.sleep(_STEP_S)


def measure(method: str, processes_per_node: int, steps: int) -> dict[str, float]:
    """Return the measured and predicted bytes per node and seconds, both per step."""
    replicate = processes_per_node if method.startswith("hierarchical") else 1
    settings = job(METHODS[method], _NODES * processes_per_node // replicate, _WARMUP_STEPS + steps + 2)
    settings["train"] |= {"replicate": replicate, "stop": "each"}
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder, "job.yaml")
        config.write_text(json.dumps(settings))
        settings["optimizer"] |= {"name": "benchmarks.simulation.nodes:CountingSGD", "folder": folder}
        on_hosts(settings, Path(folder, "real"), _NODES)
        counts = np.array([np.loadtxt(file) for file in Path(folder).glob("*.counts")])
        cluster = [f"--hosts={_NODES}", f"--bandwidth={MBITS_PER_S}Mbit/s", f"--step-time={_STEP_S}s"]
        with contextlib.redirect_stdout(io.StringIO()) as output:
            gosgd(["explain", str(config), *cluster, "--json"])
    predicted = json.loads(output.getvalue())["cluster"]["this"]
    seconds, nbytes = (counts[:, _WARMUP_STEPS + steps] - counts[:, _WARMUP_STEPS]).mean(0) / steps
    return {
        "real MB": nbytes / 1e6,
        "predicted MB": predicted["inter_node_bytes"] / 1e6,
        "ratio of bytes": predicted["inter_node_bytes"] / nbytes,
        "real s": seconds,
        "predicted s": predicted["step_s"],
        "ratio of times": predicted["step_s"] / seconds,
    }


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.nodes", __doc__)
    command.add_argument("--methods", type=command_line.some_of(METHODS), default=",".join(METHODS), help="to compare")
    command.add_argument("--processes", type=command_line.COUNT, default=4, help="on each of the two nodes")
    command.add_argument("--steps", type=command_line.COUNT, default=72, help="measured steps")
    given, machine = command_line.begin(command, arguments, methods="hierarchical_overlap", processes=2, steps=4)
    if reason := network_namespaces.why_none():
        command.error(reason)
    torch.set_num_threads(1)  # OpenMP's threads do not survive a fork
    results = compare(given.methods, lambda method: measure(method, given.processes, given.steps))
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
