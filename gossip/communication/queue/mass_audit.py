"""Checks that the total push-sum weight (mass) is conserved, using the counters that workers keep in shared memory.

A worker's mass is derived as initial + created + received - sent.
Each term changes with one atomic store, so the sum is correct at every instant. The audit covers all weight blocks.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Container, Mapping
from typing import NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import UINT64_MASK, ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import MailboxReader
from gosgd.gossip.communication.membership.member import FinalModel, WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.queue.mass import MASS_TOP_UP, MAX_MASS, MassLedger, initial_masses

_MAX_UNTRACKED_TOP_UP = 1024 * MASS_TOP_UP
"""Largest surplus of push-sum weight that is tolerated, as workers with unavailable counters may have created it."""
_Route = tuple[int, int, int]
"""(sender rank, receiver rank, weight block)."""


class _SentMass(NamedTuple):
    """Push-sum weight that a worker has sent to one peer rank, for one block of the model."""

    shares: int  # total push-sum weight sent, excluding messages that the sender took back
    unread_mass: int  # push-sum weight of the last message if it is unacknowledged, otherwise 0
    receiver: WorkerId  # recipient of the last message
    given_up: bool = False  # whether the last message was marked as lost


class _MassFields(NamedTuple):
    """The shared-memory fields that change with a worker's push-sum weight, compared to detect concurrent updates."""

    initial: int
    minted: int
    announcements: ControlBlock
    acknowledgements: ControlBlock


def _assume_same_host(worker_id: WorkerId, other: WorkerId) -> bool:
    return True


def compute_ledger(
    words: Mapping[WorkerId, ControlBlock],
    live_workers: set[WorkerId],
    capacity: int,
    founders: int,
    same_host: Callable[[WorkerId, WorkerId], bool] = _assume_same_host,
    blocks: int = 1,
    unknown_ranks: Container[int] = (),
) -> MassLedger:
    """Break the job's push-sum weight (mass) down into held, in-flight, lost and newly created amounts.

    Args:
        words: consistent snapshot of every worker's shared counters, including exited workers.
        founders: number of initial workers. The mass of those that have not started or died at start-up counts as lost.
        same_host: returns whether two workers share a host. A message between hosts is lost if its sender dies, or if
            the receiver's host fails before the acknowledgement.
        unknown_ranks: ranks whose counters are unavailable. The net mass sent to them counts as lost. The result is
            unbalanced if they sent more mass than they could have held.
    """
    mailboxes = MailboxLayout(capacity, blocks)
    readers = {worker_id: MailboxReader(control_words, mailboxes) for worker_id, control_words in words.items()}
    held_mass: dict[tuple[int, int], int] = {}
    in_flight = 0
    minted_mass = 0
    lost_mass = 0
    # Push-sum weight that was sent but is neither received nor pending, by (sender, receiver, block).
    missing_mass: Counter[_Route] = Counter()
    # The most push-sum weight that lost messages can explain. If more is missing, the conservation check must fail.
    max_lost_mass: Counter[_Route] = Counter()
    for worker_id, reader in readers.items():
        status = WorkerStatus(words[worker_id])
        minted_mass += status.minted_mass
        worker_mass = status.initial_mass + status.minted_mass
        for rank, block in {*reader.used_outboxes(), *reader.used_inboxes()}:
            received_mass = reader.received_mass(rank, block)
            sent = _sent_mass(readers, worker_id, rank, block)
            if rank in unknown_ranks and sent.receiver not in readers:
                sent = sent._replace(unread_mass=0)  # without the receiver's counters, assume that it was read
            worker_mass += received_mass - sent.shares
            route = (worker_id.rank, rank, block)
            missing_mass[rank, worker_id.rank, block] -= received_mass
            missing_mass[route] += sent.shares - sent.unread_mass
            max_lost_mass[route] += reader.total_lost_mass(rank, block)
            is_same_host = same_host(worker_id, sent.receiver)
            if worker_id not in live_workers and not sent.unread_mass and not is_same_host:
                # Either of the last two messages may have been lost on its way to the other host.
                max_lost_mass[route] += sum(reader.details(rank, block, sequence).shares for sequence in (0, 1))
            recoverable = worker_id in live_workers or (sent.receiver in live_workers and is_same_host)
            if recoverable and not sent.given_up:
                in_flight += sent.unread_mass
            else:
                lost_mass += sent.unread_mass
        if worker_id in live_workers or status.is_in_final_average:
            held_mass[worker_id] = worker_mass & UINT64_MASK
        else:
            lost_mass += worker_mass & UINT64_MASK
    untracked_mass = _unclaimed_mass(words, founders)
    for route, route_mass in missing_mass.items():
        if route[0] in unknown_ranks or route[1] in unknown_ranks:
            untracked_mass += route_mass
        elif route_mass & UINT64_MASK <= max_lost_mass[route]:
            lost_mass += route_mass & UINT64_MASK
    if untracked_mass & UINT64_MASK <= MAX_MASS:
        lost_mass += untracked_mass & UINT64_MASK
    elif -untracked_mass & UINT64_MASK <= _MAX_UNTRACKED_TOP_UP:
        minted_mass += -untracked_mass & UINT64_MASK
    return MassLedger(held_mass, in_flight, lost_mass, minted_mass)


def _unclaimed_mass(control_blocks: Mapping[WorkerId, ControlBlock], initial_workers: int) -> int:
    """Return the push-sum weight reserved for initial workers that have not started, or that died at start-up."""
    unclaimed_mass = 0
    for rank, mass_units in enumerate(initial_masses(initial_workers)):
        control_words = control_blocks.get(WorkerId(rank, 0))
        if control_words is None or not WorkerStatus(control_words).initial_mass:
            unclaimed_mass += mass_units
    return unclaimed_mass


def _sent_mass(readers: Mapping[WorkerId, MailboxReader], worker_id: WorkerId, rank: int, block: int) -> _SentMass:
    reader = readers[worker_id]
    announcement = reader.announcement(rank, block)
    sequence = announcement.sequence
    if sequence == 0:
        return _SentMass(0, 0, worker_id)
    total_mass = reader.sent_mass(rank, block, sequence)
    last_mass = reader.details(rank, block, sequence).shares
    if announcement.is_reclaimed:
        return _SentMass(total_mass - last_mass, 0, worker_id)
    receiver = WorkerId(rank, announcement.generation)
    # Messages are read in order, so acknowledging a later message, even from after a sender restart, counts too.
    was_read = receiver in readers and readers[receiver].has_acknowledged(worker_id, block, sequence)
    return _SentMass(total_mass, 0 if was_read else last_mass, receiver, announcement.given_up)


def audit(job: MemberTable, founders: int, attempts: int = 100, timeout_s: float = math.inf) -> MassLedger:
    """Report how much of a running job's push-sum weight is held, in flight or lost, without taking locks.

    As with a seqlock, the message counters are read before and after copying the workers' shared state, and the copy is
    retried if they differ. The state of exited workers is immutable and is not copied, because copying it for hundreds
    of workers would take so long that every attempt would fail.

    Raises:
        TimeoutError: no consistent snapshot was obtained within `attempts` tries or `timeout_s` seconds.
    """
    fence = load_fence()
    size = control_block.word_count(job.capacity * job.blocks)
    exited_workers = {
        worker_id: job.open(worker_id)
        for worker_id in job.all_members()
        if job.dead(worker_id) and job.words_known(worker_id)
    }
    fields_before = _copy_mass_fields(job, exited_workers)
    deadline = time.monotonic() + timeout_s
    num_attempts = 0
    while num_attempts == 0 or (num_attempts < attempts and time.monotonic() < deadline):
        num_attempts += 1
        fence()
        control_blocks = {worker_id: _copy_words(job.open(worker_id), range(size)) for worker_id in fields_before}
        fence()
        fields_after = _copy_mass_fields(job, exited_workers)
        if fields_after == fields_before:
            live_workers = {
                worker_id
                for worker_id, control_words in control_blocks.items()
                if not WorkerStatus(control_words).gone and not job.dead(worker_id)
            }
            control_blocks |= exited_workers
            # Count the final model's owner as alive even after it exits, or its push-sum weight would appear lost.
            live_workers |= {
                worker_id
                for worker_id, control_words in control_blocks.items()
                if WorkerStatus(control_words).final_model == FinalModel.HELD
            }
            unknown_ranks = job.ranks_with_unknown_words()
            return compute_ledger(
                control_blocks, live_workers, job.capacity, founders, job.same_host, job.blocks, unknown_ranks
            )
        fields_before = fields_after
    raise TimeoutError(
        f"could not read a consistent snapshot of the push-sum weights in {num_attempts} attempts; try again"
    )


def _copy_words(control_words: ControlBlock, indices: range) -> ControlBlock:
    """Copy the words at `indices`. A memoryview is copied in one call, to make concurrent writes less likely."""
    if isinstance(control_words, memoryview):
        return memoryview(control_words[indices.start : indices.stop : indices.step].tobytes()).cast("Q")
    return [control_words[index] for index in indices]


def _copy_mass_fields(job: MemberTable, exited_workers: Container[WorkerId]) -> dict[WorkerId, _MassFields]:
    """Copy the shared fields that change with a worker's push-sum weight, for all workers not in `exited_workers`."""
    num_mailboxes = job.capacity * job.blocks
    first_acknowledgement = control_block.acknowledgement_index(num_mailboxes, 0)
    announcements = range(control_block.HEADER_SIZE, first_acknowledgement, control_block.ANNOUNCEMENT_SIZE)
    acknowledgements = range(
        first_acknowledgement, control_block.word_count(num_mailboxes), control_block.ACKNOWLEDGEMENT_SIZE
    )
    fields = {}
    for worker_id in job.all_members():
        if worker_id not in exited_workers and job.words_known(worker_id):
            control_words = job.open(worker_id)
            status = WorkerStatus(control_words)
            fields[worker_id] = _MassFields(
                status.initial_mass,
                status.minted_mass,
                _copy_words(control_words, announcements),
                _copy_words(control_words, acknowledgements),
            )
    return fields
