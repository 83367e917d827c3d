"""Pauses, memory and open files of two healthy workers while another host joins and departs again and again.

The visiting host departs in turn on SIGTERM and on SIGKILL. A pause is the time by which a step exceeds the median
step. The job runs first without visits, then with them. Steps sleep, so that the workers need little processor time.
"""

import statistics
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.joining_hosts import HostCommand, JoinableJob, joinable_job, settings
from gosgd.utils.errors import UserError

_HIDDEN = [512, 512]
_STEP_S = 0.05
_STEPS_OF_A_VISIT = 20


def longest_pause_s(healthy: list[HostCommand], begin: float, end: float) -> float:
    """Return the most by which a step of a healthy worker has exceeded its median step, in a span of time."""
    pauses = []
    for host in healthy:
        for times in host.step_times().values():
            steps = [later - earlier for earlier, later in pairwise([*times, end]) if begin <= earlier < end]
            pauses.append(max(steps) - statistics.median(steps))
    return max(pauses)


def footprint(hosts: JoinableJob, healthy: list[HostCommand]) -> dict[str, float]:
    """Return what the healthy workers use together."""
    processes = [Path(f"/proc/{process}") for host in healthy for process in host.step_times()]
    status = [line for process in processes for line in (process / "status").read_text().splitlines()]
    files = [path for host in range(len(healthy)) for path in (hosts.memory / str(host)).rglob("*")]
    return {
        "memory, MB": sum(int(line.split()[1]) for line in status if line.startswith("VmRSS")) / 1024,
        "open files": sum(len([*(process / "fd").iterdir()]) for process in processes),
        "files in shared memory": len(files),
    }


def visit(hosts: JoinableJob, killed: bool) -> None:
    """Let the third host join, train for a moment, and depart."""
    visitor = hosts.join(2)
    visitor.wait_until(lambda: visitor.steps() >= _STEPS_OF_A_VISIT)
    if killed:
        visitor.kill()
    else:
        visitor.leave()


def measure(visits: int, period_s: float, quiet_s: float) -> dict[str, Any]:
    """Run the job, and return the pauses and the footprint after each visit."""
    with network_namespaces.network(3) as net, joinable_job(net) as hosts:
        first = hosts.listen(settings(_HIDDEN, 10**7, _STEP_S, rho=0.1), workers=1)
        first.wait_until(first.steps)
        second = hosts.join(1)
        second.wait_until(lambda: second.steps() >= _STEPS_OF_A_VISIT)
        healthy = [first, second]
        began = time.monotonic()
        time.sleep(quiet_s)
        visits_began = time.monotonic()
        footprints = [footprint(hosts, healthy)]
        for number in range(1, visits + 1):
            visit(hosts, killed=number % 2 == 0)
            time.sleep(max(0.0, visits_began + number * period_s - time.monotonic()))
            footprints.append(footprint(hosts, healthy))
            report.progress(f"visit {number}: {footprints[-1]}")
        ended = time.monotonic()
        return {
            "pause_without_s": longest_pause_s(healthy, began, visits_began),
            "pause_with_s": longest_pause_s(healthy, visits_began, ended),
            "seconds": ended - visits_began,
            "footprints": footprints,
        }


def show(results: dict[str, Any]) -> None:
    """Print the pauses and the table."""
    footprints = results["footprints"]
    visits = len(footprints) - 1
    print(f"longest pause without visits: {results['pause_without_s']:.3f} s")
    print(f"longest pause with {visits} visits in {results['seconds']:.0f} s: {results['pause_with_s']:.3f} s")
    shown = sorted({0, visits // 3, 2 * visits // 3, visits})
    rows = [[str(number), *(f"{value:.0f}" for value in footprints[number].values())] for number in shown]
    print(report.table(["after visit", *footprints[0]], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.changing_hosts", __doc__)
    parser.add_argument("--visits", type=command_line.COUNT, default=30)
    parser.add_argument("--period-s", type=command_line.at_least_zero, default=20.0, help="time between two joins")
    parser.add_argument("--quiet-s", type=command_line.above_zero, default=60.0, help="time without visits")
    given, found = command_line.begin(parser, arguments, visits=3, period_s=0.0, quiet_s=3.0)
    with command_line.mistakes(parser):
        if reason := network_namespaces.why_none():
            raise UserError(reason)
    results = measure(given.visits, given.period_s, given.quiet_s)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
