"""The bytes that a rank of `gosgd run` sends in a step beside its all-reduce and commit, by the number of hosts.

python -m benchmarks.scripts.host_traffic --json benchmarks/results/scripts_host_traffic.json
"""

import json
import secrets
import socket
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.common import command_line, report
from benchmarks.scripts import launchers


def bytes_per_step(hosts: int, steps: int) -> list[float]:
    """Return the bytes of each rank. A host is a launcher with its own shared memory, on the loopback interface."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    nodes = [f"--nnodes={hosts}", "--nproc-per-node=1", "--master-addr=127.0.0.1", f"--master-port={port}"]
    script, secret = [str(Path(__file__).with_name("counted_traffic.py")), str(steps)], secrets.token_hex(16)

    def run_host(number: int) -> None:
        with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
            command = ["gosgd", "run", *nodes, f"--node-rank={number}", "--exchange=method=balanced_sync"]
            launchers.run([*command, "--steps=equal"], script, Path(folder), GOSGD_SHM_DIR=memory, GOSGD_SECRET=secret)

    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(hosts) as pool:
        list(pool.map(run_host, range(hosts)))
        return [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(hosts)]


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.host_traffic", __doc__)
    command.add_argument("--hosts", nargs="+", type=command_line.COUNT, default=[2, 8])
    command.add_argument("--steps", type=command_line.COUNT, default=128)
    given, machine = command_line.begin(command, arguments, hosts=[2], steps=4)
    results = {hosts: bytes_per_step(hosts, given.steps) for hosts in given.hosts}
    rows = [(str(hosts), f"{statistics.fmean(sent):,.0f}", f"{max(sent):,.0f}") for hosts, sent in results.items()]
    print(report.table(("hosts", "bytes per step and rank", "of the busiest rank"), rows))
    report.finish(given, machine, {"bytes": results})


if __name__ == "__main__":
    report.run(main)
