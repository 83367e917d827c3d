"""Messages merged by five workers while three others are stopped with SIGSTOP.

A sleep replaces the local step, so that the running workers do not profit from idle processors. All figures are read
from the control words in shared memory. Averaging over all workers at every step is measured for comparison.
"""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any, NamedTuple

import torch

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.shared_memory import SharedCounters, job_directories
from benchmarks.common.training_loops import NETWORKS
from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.job import Job
from gosgd.launch.worker_pool import WorkerPool

WORKERS = 8
STOPPED = 3
RHO = 0.4
STEP_S = 0.005
PHASES = ["undisturbed", "stopped", "resumed"]
_SAMPLE_S = 1.0
_LONGEST_S = 86_400.0


class Worker:
    """Worker that sleeps instead of training.

    Args:
        directories: job directories of the averaging and of gossip.
    """

    def __init__(self, rank: int, workers: int, directories: list[ShmDirectory]) -> None:
        meeting, gossiping = (Job(rank, workers, rank, place, supervised=True) for place in directories)
        meeting.process_group(torch.device("cpu"))
        network = NETWORKS["200k"]
        self._exchanges: dict[str, Exchange] = {
            "gossip": gosgd.GoSGD(network.build(), job=gossiping, seed=0, rho=RHO),
            "averaging": gosgd.PerSyn(network.build(), job=meeting, tau=1),
        }
        self._limit = SharedCounters(directories[0].path / "counters", 1)

    def work(self, method: str) -> None:
        """Make steps until the limit, which the benchmark lowers at the end."""
        exchange = self._exchanges[method]
        while exchange.steps < self._limit[0]:
            time.sleep(STEP_S)
            exchange.step()

    def close(self) -> int:
        """Leave the gossip job; return the remaining mass."""
        self._exchanges["gossip"].close()
        return self._exchanges["gossip"].mass


class Snapshot(NamedTuple):
    """State of the job at one time.

    Attributes:
        merged: messages merged since the start, [sender][receiver].
        steps: local steps since the start, by worker.
        balanced: whether the mass ledger balances; None if mass moved too fast for an audit.
    """

    time: float
    merged: list[list[int]]
    steps: list[int]
    balanced: bool | None


def snapshot(view: JobMembers, workers: int, ledger: bool) -> Snapshot:
    """Read the control words of all workers."""
    words = [view.open(WorkerId(rank, 0)) for rank in range(workers)]
    merged = [
        [
            control_block.unpack_sequence(words[to][control_block.acknowledgement_index(view.capacity, sender)])
            for to in range(workers)
        ]
        for sender in range(workers)
    ]
    balanced: bool | None = None
    if ledger:
        try:
            balanced = audit(view, workers).balanced
        except TimeoutError:
            balanced = None
    return Snapshot(time.monotonic(), merged, [own[control_block.PROCESS_STEPS] for own in words], balanced)


def take_snapshots(view: JobMembers, workers: int, seconds: float, ledger: bool = True) -> list[Snapshot]:
    """Take snapshots for some time, once per second and at the end."""
    snapshots, end = [snapshot(view, workers, ledger)], time.monotonic() + seconds
    while (left := end - time.monotonic()) > 0:
        time.sleep(min(_SAMPLE_S, left))
        snapshots.append(snapshot(view, workers, ledger))
    return snapshots


def figures(snapshots: list[Snapshot], staying: int) -> dict[str, Any]:
    """Rates per second in a phase.

    Args:
        staying: number of workers that are never stopped; they have the lowest ranks.
    """
    first, last = snapshots[0], snapshots[-1]
    seconds = last.time - first.time
    ranks = range(len(first.steps))
    pairs = [[last.merged[s][r] - first.merged[s][r] for r in ranks] for s in ranks]
    stay = range(staying)
    known = [one.balanced for one in snapshots if one.balanced is not None]
    return {
        "seconds": seconds,
        "pairs": pairs,
        "pairs_that_exchanged": sum(pairs[s][r] > 0 for s in ranks for r in ranks if s != r),
        "among_the_rest": sum(pairs[s][r] for s in stay for r in stay) / seconds,
        "merged_by_the_rest": sum(pairs[s][r] for s in ranks for r in stay) / seconds,
        "merged_by_all": sum(map(sum, pairs)) / seconds,
        "steps_of_the_rest": sum(last.steps[w] - first.steps[w] for w in stay) / seconds,
        "steps_of_the_stopped": sum(last.steps[w] - first.steps[w] for w in ranks if w not in stay) / seconds,
        "audits": len(known),
        "balanced": all(known),
        "among_the_rest_by_second": [
            sum(b.merged[s][r] - a.merged[s][r] for s in stay for r in stay) / (b.time - a.time)
            for a, b in pairwise(snapshots)
        ],
    }


def phases(pool: WorkerPool, view: JobMembers, stopped: int, seconds: list[float], ledger: bool) -> dict[str, Any]:
    """Measure before SIGSTOP to the last `stopped` workers, after it, and after SIGCONT."""
    workers = len(pool.processes)
    victims = [process.pid for process in pool.processes[workers - stopped :]]
    while any(count < 10 for count in snapshot(view, workers, ledger=False).steps):
        time.sleep(0.05)
    found = {}
    for phase, length in zip(PHASES, seconds, strict=True):
        report.progress(f"{phase}: {length:.0f} s")
        if phase != "undisturbed":
            for pid in victims:
                assert pid is not None
                os.kill(pid, signal.SIGSTOP if phase == "stopped" else signal.SIGCONT)
        found[phase] = figures(take_snapshots(view, workers, length, ledger), workers - stopped)
    return found


def measure(workers: int, stopped: int, seconds: list[float], peer_seconds: float) -> dict[str, Any]:
    """Measure the three phases with gossip, then with averaging at every step."""
    with (
        job_directories(2, workers) as places,
        ThreadPoolExecutor(1) as background,
        WorkerPool(workers, Worker, workers, places) as pool,
    ):
        limit, views = SharedCounters(places[0].path / "counters", 1), [JobMembers(place) for place in places]
        found: dict[str, Any] = {"workers": workers, "stopped": stopped}
        limit[0] = 1 << 60
        working = background.submit(pool.call, "work", "gossip", timeout_s=_LONGEST_S)
        _appeared(views[1], workers)
        found["gossip"] = phases(pool, views[1], stopped, seconds, ledger=True)
        limit[0] = 0
        working.result()
        ledger = audit(views[1], workers)
        found["audit_at_rest"] = {"balanced": ledger.balanced, "in_flight": ledger.in_flight, "lost": ledger.lost}
        masses = pool.call("close")
        found["mass_after_leaving"] = {"shares": masses, "whole": sum(masses) == TOTAL_MASS}
        if peer_seconds:
            limit[0] = 1 << 60
            working = background.submit(pool.call, "work", "averaging", timeout_s=_LONGEST_S)
            _appeared(views[0], workers)
            try:
                found["averaging"] = phases(pool, views[0], stopped, [peer_seconds] * 3, ledger=False)
            except ProcessLookupError:
                working.result()  # raises the error of the worker that has ended
                raise
            # All workers are within one step of each other, so they all reach the same limit.
            limit[0] = max(snapshot(views[0], workers, ledger=False).steps) + 20
            working.result()
    return found


def _appeared(view: JobMembers, workers: int) -> None:
    while len(view.members()) < workers:
        time.sleep(0.01)


def show(found: dict[str, Any]) -> None:
    """Print the table."""
    workers, rest = found["workers"], found["workers"] - found["stopped"]
    rows = []
    for method in [name for name in ("gossip", "averaging") if name in found]:
        for phase in PHASES:
            one = found[method][phase]
            rates = [one["among_the_rest"], one["merged_by_the_rest"], one["merged_by_all"]]
            pairs, all_pairs = one["pairs_that_exchanged"], workers * (workers - 1)
            gossiped = method == "gossip"
            rows.append(
                [
                    f"gossip rho={RHO}, {phase}" if gossiped else f"averaging every step, {phase}",
                    f"{one['seconds']:.0f}",
                    *(f"{rate:.1f}" if gossiped else "" for rate in rates),
                    f"{rates[0] / (rest * (rest - 1)):.2f}" if gossiped else "",
                    f"{one['steps_of_the_rest']:.0f}",
                    f"{one['steps_of_the_stopped']:.0f}",
                    f"{pairs}/{all_pairs}" if gossiped else "",
                    f"{'yes' if one['balanced'] else 'NO'} ({one['audits']})" if gossiped else "",
                ]
            )
    print(
        f"\nM = {workers}, {found['stopped']} of them stopped, a local step sleeps {STEP_S * 1e3:.0f} ms; per second:"
    )
    header = [
        "phase",
        "s",
        f"merged among the {rest}",
        f"by the {rest} from all",
        "by all",
        f"a pair of the {rest}",
        f"steps of the {rest}",
        "of the others",
        "pairs active",
        "ledger balanced (audits)",
    ]
    print(report.table(header, rows))
    rest_ledger, whole = found["audit_at_rest"], found["mass_after_leaving"]["whole"]
    print(
        f"at rest: ledger balanced: {rest_ledger['balanced']}, shares lost: {rest_ledger['lost']};"
        f" after leaving, the whole mass with the last worker: {whole}\n"
    )
    undisturbed, stopped, resumed = (found["gossip"][phase] for phase in PHASES)
    names = {"among_the_rest": f"messages among the {rest}", "merged_by_the_rest": f"messages merged by the {rest}"}
    for key, what in names.items():
        print(f"{what}, stopped over undisturbed: {stopped[key] / undisturbed[key]:.3f}")
    pairs = workers * (workers - 1)
    print(f"ordered pairs that exchange after SIGCONT: {resumed['pairs_that_exchanged']} of {pairs}")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.stopped_workers", __doc__)
    parser.add_argument("--workers", type=command_line.whole(3), default=WORKERS)
    parser.add_argument("--stopped", type=command_line.COUNT, default=STOPPED)
    parser.add_argument(
        "--seconds",
        type=command_line.above_zero,
        nargs=3,
        default=[60.0, 60.0, 20.0],
        metavar="S",
        help="seconds of each phase",
    )
    parser.add_argument(
        "--peer-seconds",
        type=command_line.at_least_zero,
        default=10.0,
        help="seconds of each phase with averaging; 0 omits it",
    )
    given, found = command_line.begin(parser, arguments, seconds=[2.0, 2.0, 1.0], peer_seconds=1.0)
    if given.stopped > given.workers - 2:
        parser.error(f"--stopped: got {given.stopped} of {given.workers} workers, expected two or more to be left")
    results = measure(given.workers, given.stopped, given.seconds, given.peer_seconds)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
