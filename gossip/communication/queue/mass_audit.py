"""Checks that push-sum mass is conserved, using the control blocks of all workers.

A worker's mass is derived as initial + created + received (from its acknowledgements) - sent (from its announcements).
Each term changes with one atomic store, so the sum is correct at every instant. The audit covers all weight blocks.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Container, Mapping
from typing import NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import MASK, ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import MailboxReader
from gosgd.gossip.communication.membership.member import FinalModel, WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.queue.mass import MASS_TOP_UP, MAX_MASS, MassLedger, initial_masses

_MAX_UNTRACKED_TOP_UP = 1024 * MASS_TOP_UP
"""Upper bound on the mass that workers with missing control blocks may have created and sent."""
_Route = tuple[int, int, int]
"""(sender rank, receiver rank, weight block)."""


class _SentMass(NamedTuple):
    """Summary of the mass that a worker has sent through one mailbox.

    Attributes:
        shares: total mass of all messages, except reclaimed messages.
        unread: mass of the last message if it is unacknowledged, otherwise 0.
        receiver: recipient of the last message.
        given_up: whether the last message was written off as lost.
    """

    shares: int
    unread: int
    receiver: WorkerId
    given_up: bool = False


class _MassFields(NamedTuple):
    """The control block fields that change whenever a worker's mass changes."""

    initial: int
    minted: int
    announcements: ControlBlock
    acknowledgements: ControlBlock


def _assume_same_host(worker_id: WorkerId, other: WorkerId) -> bool:
    return True


def balance(
    words: Mapping[WorkerId, ControlBlock],
    alive: set[WorkerId],
    capacity: int,
    founders: int,
    same_host: Callable[[WorkerId, WorkerId], bool] = _assume_same_host,
    blocks: int = 1,
    unknown: Container[int] = (),
) -> MassLedger:
    """Compute the mass ledger from a consistent snapshot of the control blocks.

    Args:
        words: control blocks of all workers, including exited workers.
        founders: number of initial workers. An initial worker's mass counts as lost if the worker has not recorded it,
            because it has not started or died too early.
        same_host: returns whether two workers share a host. A message between hosts is lost if its sender dies, or if
            the receiver's host fails before the acknowledgement.
        unknown: ranks with missing control blocks. The net mass sent to these ranks counts as lost. The ledger does not
            balance if more mass came from these ranks than they could have held.
    """
    mailboxes = MailboxLayout(capacity, blocks)
    readers = {worker_id: MailboxReader(control_words, mailboxes) for worker_id, control_words in words.items()}
    held: dict[tuple[int, int], int] = {}
    in_flight = 0
    minted = 0
    lost = 0
    # Mass that was sent but is neither received nor pending, because later messages overwrote its announcement.
    missing: Counter[_Route] = Counter()
    # Upper bound on the mass of lost messages. If more mass is missing, the audit must fail.
    max_lost: Counter[_Route] = Counter()
    for worker_id, reader in readers.items():
        status = WorkerStatus(words[worker_id])
        minted += status.minted_mass
        amount = status.initial_mass + status.minted_mass
        for rank, block in {*reader.announced(), *reader.acknowledged()}:
            received = reader.received_mass(rank, block)
            sent = _sent_mass(readers, worker_id, rank, block)
            if rank in unknown and sent.receiver not in readers:
                sent = sent._replace(unread=0)  # the unknown receiver may have read the message
            amount += received - sent.shares
            route = (worker_id.rank, rank, block)
            missing[rank, worker_id.rank, block] -= received
            missing[route] += sent.shares - sent.unread
            max_lost[route] += reader.abandoned_mass(rank, block)
            local = same_host(worker_id, sent.receiver)
            if worker_id not in alive and not sent.unread and not local:
                # Either of the last two messages may have been lost on its way to the other host.
                max_lost[route] += sum(reader.details(rank, block, sequence).shares for sequence in (0, 1))
            recoverable = worker_id in alive or (sent.receiver in alive and local)
            if recoverable and not sent.given_up:
                in_flight += sent.unread
            else:
                lost += sent.unread
        if worker_id in alive:
            held[worker_id] = amount & MASK
        else:
            lost += amount & MASK
    untracked_mass = _unclaimed_mass(words, founders)
    for route, mass_units in missing.items():
        if route[0] in unknown or route[1] in unknown:
            untracked_mass += mass_units
        elif mass_units & MASK <= max_lost[route]:
            lost += mass_units & MASK
    if untracked_mass & MASK <= MAX_MASS:
        lost += untracked_mass & MASK
    elif -untracked_mass & MASK <= _MAX_UNTRACKED_TOP_UP:
        minted += -untracked_mass & MASK
    return MassLedger(held, in_flight, lost, minted)


def _unclaimed_mass(control_blocks: Mapping[WorkerId, ControlBlock], initial_workers: int) -> int:
    """Return the mass assigned to initial workers that have not recorded it in their control blocks."""
    unclaimed = 0
    for rank, mass_units in enumerate(initial_masses(initial_workers)):
        control_words = control_blocks.get(WorkerId(rank, 0))
        if control_words is None or not WorkerStatus(control_words).initial_mass:
            unclaimed += mass_units
    return unclaimed


def _sent_mass(readers: Mapping[WorkerId, MailboxReader], worker_id: WorkerId, rank: int, block: int) -> _SentMass:
    reader = readers[worker_id]
    announcement = reader.announcement(rank, block)
    sequence = announcement.sequence
    if sequence == 0:
        return _SentMass(0, 0, worker_id)
    total = reader.sent_mass(rank, block, sequence)
    last = reader.details(rank, block, sequence).shares
    if announcement.taken_back:
        return _SentMass(total - last, 0, worker_id)
    receiver = WorkerId(rank, announcement.generation)
    # Acknowledging a restarted sender also counts, because the previous process's messages are always read first.
    read = receiver in readers and readers[receiver].has_acknowledged(worker_id, block, sequence)
    return _SentMass(total, 0 if read else last, receiver, announcement.given_up)


def audit(job: MemberTable, founders: int, attempts: int = 100, timeout_s: float = math.inf) -> MassLedger:
    """Compute the mass ledger of a running job from a consistent, lock-free snapshot.

    As with a seqlock, the announcements and acknowledgements are read before and after copying the control blocks, and
    the copy is retried if they differ. Exited workers' control blocks are immutable and are not copied, because copying
    hundreds of them would take so long that every attempt would fail.

    Raises:
        TimeoutError: no consistent snapshot was obtained within `attempts` tries or `timeout_s` seconds.
    """
    fence = load_fence()
    size = control_block.size(job.capacity * job.blocks)
    ended = {
        worker_id: job.open(worker_id)
        for worker_id in job.all_members()
        if job.dead(worker_id) and job.words_known(worker_id)
    }
    before = _copy_mass_fields(job, ended)
    deadline = time.monotonic() + timeout_s
    num_attempts = 0
    while num_attempts == 0 or (num_attempts < attempts and time.monotonic() < deadline):
        num_attempts += 1
        fence()
        control_blocks = {worker_id: _copy(job.open(worker_id), range(size)) for worker_id in before}
        fence()
        after = _copy_mass_fields(job, ended)
        if after == before:
            alive = {
                worker_id
                for worker_id, control_words in control_blocks.items()
                if not WorkerStatus(control_words).gone and not job.dead(worker_id)
            }
            control_blocks |= ended
            # The worker with the final model counts as alive even after it exits, because its mass is not lost.
            alive |= {
                worker_id
                for worker_id, control_words in control_blocks.items()
                if WorkerStatus(control_words).final_model == FinalModel.HELD
            }
            unknown = job.ranks_with_unknown_words()
            return balance(control_blocks, alive, job.capacity, founders, job.same_host, job.blocks, unknown)
        before = after
    raise TimeoutError(
        f"could not read a consistent snapshot of the push-sum weights in {num_attempts} attempts; try again"
    )


def _copy(control_words: ControlBlock, indices: range) -> ControlBlock:
    """Copy part of a control block. A memoryview is copied in one call, to minimize races with mass transfers."""
    if isinstance(control_words, memoryview):
        return memoryview(control_words[indices.start : indices.stop : indices.step].tobytes()).cast("Q")
    return [control_words[index] for index in indices]


def _copy_mass_fields(job: MemberTable, ended: Container[WorkerId]) -> dict[WorkerId, _MassFields]:
    """Copy the mass-related control block fields of every worker that is not in `ended`."""
    mailboxes = job.capacity * job.blocks
    first_acknowledgement = control_block.acknowledgement_index(mailboxes, 0)
    announcements = range(control_block.HEADER_SIZE, first_acknowledgement, control_block.ANNOUNCEMENT_SIZE)
    acknowledgements = range(first_acknowledgement, control_block.size(mailboxes), control_block.ACKNOWLEDGEMENT_SIZE)
    fields = {}
    for worker_id in job.all_members():
        if worker_id not in ended and job.words_known(worker_id):
            control_words = job.open(worker_id)
            status = WorkerStatus(control_words)
            fields[worker_id] = _MassFields(
                status.initial_mass,
                status.minted_mass,
                _copy(control_words, announcements),
                _copy(control_words, acknowledgements),
            )
    return fields
