"""Seconds from `--join` to the first step with 124M parameters, beside the time of one copy over the same link.

The start ends when the worker has built its model and optimizer. The wait for the weights lasts from then to the end
of the first step, less the duration of the second step. The copy is a plain TCP transfer of the size of the weights.
"""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.joining_hosts import PORT, HostCommand, joinable_job, settings
from benchmarks.common.network_namespaces import Network
from gosgd.utils.errors import UserError

_INPUTS = 64
_CLASSES = 10
_PIECE = 1 << 20


def weight_bytes(width: int) -> int:
    """Return the size of a perceptron with two hidden layers."""
    return 4 * sum((inputs + 1) * outputs for inputs, outputs in pairwise([_INPUTS, width, width, _CLASSES]))


def copy_s(net: Network, size: int) -> float:
    """Return the time that TCP needs for some bytes from the first host to the second."""

    def listen() -> socket.socket:
        network_namespaces.move_to(net.names[0])
        return socket.create_server((net.addresses[0], PORT + 1))

    def send(server: socket.socket) -> None:
        connection, _ = server.accept()
        with connection:
            for start in range(0, size, _PIECE):
                connection.sendall(bytes(min(_PIECE, size - start)))

    def receive() -> float:
        network_namespaces.move_to(net.names[1])
        buffer = bytearray(_PIECE)
        began = time.monotonic()
        with socket.create_connection((net.addresses[0], PORT + 1), timeout=60) as connection:
            while connection.recv_into(buffer):
                pass
        return time.monotonic() - began

    with ThreadPoolExecutor(1) as sender, ThreadPoolExecutor(1) as receiver, sender.submit(listen).result() as server:
        server.settimeout(60)
        sender.submit(send, server)
        return receiver.submit(receive).result()


def join_times(host: HostCommand) -> dict[str, float]:
    """Wait for two steps of a joining host, and return how long the parts of its start have taken."""
    host.wait_until(lambda: host.steps() >= 2)
    ((process, (first, second, *_)),) = host.step_times().items()
    built_at = host.built_at(process)
    return {
        "first_step_s": first - host.started_at,
        "start_s": built_at - host.started_at,
        "weights_s": first - built_at - (second - first),
    }


def measure(width: int, mbits_per_s: float, step_s: float, repeats: int) -> dict[str, Any]:
    """Return the times of the copy and of each join."""
    with network_namespaces.network(2) as net, joinable_job(net) as hosts:
        net.limit(0, mbits_per_s, queue_ms=50)
        size = weight_bytes(width)
        results: dict[str, Any] = {"bytes": size, "copy_s": copy_s(net, size), "joins": []}
        first = hosts.listen(settings([width, width], 10**6, step_s, rho=0.0), workers=1)
        first.wait_until(first.steps)
        for _ in range(repeats):
            second = hosts.join(1)
            results["joins"].append(join_times(second))
            second.kill()
        return results


def show(results: dict[str, Any]) -> None:
    """Print the table."""
    times = {name: report.spread(join[name] for join in results["joins"]) for name in results["joins"][0]}
    rows = [
        ["--join to the end of the first step, s", times["first_step_s"].text(1)],
        ["start of the process, s", times["start_s"].text(1)],
        ["wait for the weights, s", times["weights_s"].text(1)],
        ["one copy over the link, s", f"{results['copy_s']:.1f}"],
        ["wait for the weights, in copies", times["weights_s"].text(2, scale=1 / results["copy_s"])],
    ]
    print(report.table([f"{results['bytes'] / 4e6:.0f}M parameters", ""], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.join_time", __doc__)
    parser.add_argument("--width", type=command_line.COUNT, default=11100, help="units of the two hidden layers")
    parser.add_argument("--mbits-per-s", type=command_line.above_zero, default=500.0, help="bandwidth of the link")
    parser.add_argument("--step-s", type=command_line.at_least_zero, default=0.5, help="time that a step sleeps")
    parser.add_argument("--repeats", type=command_line.COUNT, default=3)
    given, found = command_line.begin(parser, arguments, width=3000, mbits_per_s=100.0, repeats=1)
    with command_line.mistakes(parser):
        if reason := network_namespaces.why_none():
            raise UserError(reason)
    results = measure(given.width, given.mbits_per_s, given.step_s, given.repeats)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
