"""A million messages through shared memory while processes are killed and stopped at random.

Counts torn messages, messages merged twice, and audits of the mass that do not balance. There is no model: the workers
(benchmarks.faults.stress_workers) only exchange messages, and restarted ones join.
"""

import contextlib
import random
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common import command_line, report
from benchmarks.common.shared_memory import job_directories
from benchmarks.faults.stress_workers import DIMENSION, GO, LEAVE, LEAVE_S, StressJob, came_back, decoded, flags_of
from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import RECLAIM_OR_PARITY_BIT, WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.queue.message import MessageId

MESSAGES = 1_000_000
WORKERS = 6
FAULT_EVERY, FREEZE_EVERY = 2_500, 5_000  # messages, on average
STOP_S = (0.02, 1.5)


def merged_so_far(logs: Path) -> int:
    """Messages merged by all workers."""
    return sum(file.stat().st_size for file in logs.glob("*.merged")) // 8


def counted(view: JobMembers, logs: Path) -> dict[str, int]:
    """Number of merged, torn and doubled messages.

    The merge of a member that was killed before it acknowledged the message is lost with the member. Its last log entry
    counts only if its control words confirm it.
    """
    numbers, back = [], 0
    for file in logs.glob("*.merged"):
        rank, generation = map(int, file.stem.split("-"))
        found = np.frombuffer(file.read_bytes(), dtype=np.int64)
        member = WorkerId(rank, generation)
        if len(found) and not _confirmed(view, member, decoded(int(found[-1]))):
            found = found[:-1]
        back += came_back(found, member)
        numbers.append(found)
    everything = np.concatenate(numbers)
    torn = sum(file.stat().st_size for file in logs.glob("*.torn")) // 8
    doubled = len(everything) - len(np.unique(everything))
    return {"merged": len(everything), "torn": torn, "doubled": doubled, "of them returned": back}


def _confirmed(view: JobMembers, member: WorkerId, message_id: MessageId) -> bool:
    words = view.open(member)
    if message_id.sender == member:
        word = words[control_block.announcement_index(message_id.receiver.rank)]
        return bool(word & RECLAIM_OR_PARITY_BIT) or control_block.unpack_sequence(word) > message_id.sequence
    acknowledgement = (
        words[control_block.acknowledgement_index(view.capacity, message_id.sender.rank)] & ~RECLAIM_OR_PARITY_BIT
    )
    return acknowledgement >= control_block.pack_sequence(message_id.sequence, message_id.sender.generation)


def disturb(job: StressJob, logs: Path, messages: int, generator: random.Random) -> dict[str, Any]:
    """Inject faults until `messages` are merged; audit the mass with all workers stopped, and while they run."""
    ranks = range(len(job.processes))
    began = said = time.monotonic()
    fault = freeze = 0.0
    frozen, in_flight, moving = [], 0, []
    while (merged := merged_so_far(logs)) < messages:
        now = time.monotonic()
        job.resume()
        if merged >= fault:
            fault += generator.expovariate(1 / FAULT_EVERY)
            kind = generator.random()
            if kind < 0.5:
                job.stop(generator.choice(ranks), generator.uniform(*STOP_S))
            elif kind < 0.95:
                victim = generator.choice(ranks)
                job.kill([victim])
                if generator.random() < 0.3:  # once more while the successor starts or joins
                    time.sleep(generator.random() * 0.3)
                    job.kill([victim])
            else:
                job.kill(generator.sample(ranks, len(ranks) // 2))
        if merged >= freeze:
            freeze += generator.expovariate(1 / FREEZE_EVERY)
            balanced, flying = job.frozen_ledger()
            frozen.append(balanced)
            in_flight += flying > 0
            with contextlib.suppress(TimeoutError):  # mass can move too fast for an audit
                moving.append(audit(job.view, job.view.directory.founders, attempts=1000).balanced)
        if now - said > 10:
            said = now
            report.progress(f"{merged:,} messages, {job.done['kills']} kills, {now - began:.0f} s")
        time.sleep(generator.random() * 0.02)
    return {
        "seconds": time.monotonic() - began,
        "frozen instants": len(frozen),
        "with mail in flight": in_flight,
        "looks while moving": len(moving),
        "balanced": sum(frozen) + sum(moving),
    }


def measure(messages: int, workers: int, seed: int) -> dict[str, Any]:
    """Run the stress test until the last worker has left."""
    with job_directories(1, workers) as (directory,), tempfile.TemporaryDirectory() as folder:
        logs, flags = Path(folder), flags_of(directory)
        job = StressJob(directory, logs, seed)
        try:
            found = disturb(job, logs, messages, random.Random(seed))
            job.resume(every=True)
            flags[0] = LEAVE
            deadline = time.monotonic() + 2 * LEAVE_S
            while sum(process.is_alive() for process in job.processes) > 1 or not any(
                flags[1 + rank] for rank in range(workers)
            ):
                assert time.monotonic() < deadline, "workers do not end"
                time.sleep(0.01)
            ledger = audit(job.view, workers)
            flags[0] = GO
            for process in job.processes:
                process.join(LEAVE_S)
            found["left in good order"] = sum(process.exitcode == 0 for process in job.processes)
            found |= {"members": sum(job.view.generations()), **job.done, **counted(job.view, logs)}
            found["at the end"] = {
                "balanced": ledger.balanced,
                "in flight": ledger.in_flight,
                "held": sum(ledger.held.values()) / TOTAL_MASS,
                "lost": ledger.lost / TOTAL_MASS,
                "minted": ledger.minted / TOTAL_MASS,
            }
        finally:
            job.close()
    return found | {"workers": workers, "bytes a message": 8 * DIMENSION}


def show(found: dict[str, Any]) -> None:
    """Print the table."""
    rows = [
        [name, f"{value:,.1f}" if isinstance(value, float) else f"{value:,}"]
        for name, value in found.items()
        if not isinstance(value, dict)
    ]
    print(report.table(["what", "measured"], rows))
    print(f"at the end: {found['at the end']}\n")
    looks = found["frozen instants"] + found["looks while moving"] + 1
    whole = found["merged"] - found["torn"] - found["doubled"]
    balanced = found["balanced"] + found["at the end"]["balanced"]
    print(f"messages merged whole and once: {whole:,} of {found['merged']:,}")
    print(f"audits of the mass that balanced: {balanced:,} of {looks:,}")


def main(arguments: list[str] | None = None) -> None:
    """Measure, print, write."""
    parser = command_line.parser("faults.stress", __doc__)
    parser.add_argument("--messages", type=command_line.COUNT, default=MESSAGES)
    parser.add_argument("--workers", type=command_line.whole(2), default=WORKERS)
    parser.add_argument("--seed", type=command_line.whole(0), default=0, help="seed of the faults")
    given, found = command_line.begin(parser, arguments, workers=3)
    if given.quick:
        given.messages = min(given.messages, 10_000)
    results = measure(given.messages, given.workers, given.seed)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
