"""Ledger of a job's mass, computed from the control words of all workers.

What a worker holds is not stored anywhere. It is its initial shares, plus those it minted, plus what its
acknowledgements say it received, less what its announcements say it sent. Each of these changes with one store, so
the sum is right at every instant. The ledger covers all blocks of the weights.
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
from gosgd.gossip.communication.queue.mass import LIMIT, MINT, Ledger, share_out

_MOST_MINTED_UNSEEN = 1024 * MINT
"""Shares that members whose words are missing may have minted and passed on."""
_Route = tuple[int, int, int]
"""Rank of a sender, rank of a receiver, and block."""


class _Sent(NamedTuple):
    """What a member has sent in one lane.

    Attributes:
        shares: of all messages, except those that it has taken back.
        unread: shares of the last message if its receiver has not acknowledged it, otherwise 0.
        receiver: of the last message.
        given_up: whether the member has given up the last message.
    """

    shares: int
    unread: int
    receiver: WorkerId
    given_up: bool = False


class _Transfers(NamedTuple):
    """The words of a member that change whenever its mass changes."""

    initial: int
    minted: int
    announcements: ControlBlock
    acknowledgements: ControlBlock


def _always(one: WorkerId, other: WorkerId) -> bool:
    return True


def balance(
    words: Mapping[WorkerId, ControlBlock],
    alive: set[WorkerId],
    capacity: int,
    founders: int,
    same_host: Callable[[WorkerId, WorkerId], bool] = _always,
    blocks: int = 1,
    unknown: Container[int] = (),
) -> Ledger:
    """Return the ledger of a consistent set of words.

    Args:
        words: control words of all workers, including ended ones.
        alive: workers that still run.
        founders: number of workers that share the initial mass. The shares of a founder that has not recorded them,
            because it has not started or died too early, count as lost.
        same_host: returns whether two workers are on one host. A dead worker's message to another host is lost, and so
            is a message whose receiver died with its host before it acknowledged it.
        blocks: number of blocks that the weights are split into.
        unknown: ranks that have had members whose words are missing. What the known members have sent to these ranks
            and not got back counts as lost. The ledger does not balance if they have got more than these ranks can
            have had.
    """
    mailboxes = MailboxLayout(capacity, blocks)
    readers = {member: MailboxReader(own, mailboxes) for member, own in words.items()}
    held: dict[tuple[int, int], int] = {}
    in_flight = 0
    minted = 0
    lost = 0
    # Shares that were sent, but are neither received nor unread. Later messages have overwritten their traces.
    missing: Counter[_Route] = Counter()
    # The most shares that lost messages can explain. If more are missing, the ledger must not balance.
    explained: Counter[_Route] = Counter()
    for member, reader in readers.items():
        status = WorkerStatus(words[member])
        minted += status.minted_mass
        amount = status.initial_mass + status.minted_mass
        for rank, block in {*reader.announced(), *reader.acknowledged()}:
            received = reader.received_shares(rank, block)
            sent = _sent(readers, member, rank, block)
            if rank in unknown and sent.receiver not in readers:
                sent = sent._replace(unread=0)  # it may have been read
            amount += received - sent.shares
            route = (member.rank, rank, block)
            missing[rank, member.rank, block] -= received
            missing[route] += sent.shares - sent.unread
            explained[route] += reader.given_up_shares(rank, block)
            local = same_host(member, sent.receiver)
            if member not in alive and not sent.unread and not local:
                # Either of the last two messages may have been lost on its way to the other host.
                explained[route] += sum(reader.details(rank, block, sequence).shares for sequence in (0, 1))
            recoverable = member in alive or (sent.receiver in alive and local)
            if recoverable and not sent.given_up:
                in_flight += sent.unread
            else:
                lost += sent.unread
        if member in alive:
            held[member] = amount & MASK
        else:
            lost += amount & MASK
    with_unknown = _unclaimed(words, founders)
    for route, shares in missing.items():
        if route[0] in unknown or route[1] in unknown:
            with_unknown += shares
        elif shares & MASK <= explained[route]:
            lost += shares & MASK
    if with_unknown & MASK <= LIMIT:
        lost += with_unknown & MASK
    elif -with_unknown & MASK <= _MOST_MINTED_UNSEEN:
        minted += -with_unknown & MASK
    return Ledger(held, in_flight, lost, minted)


def _unclaimed(words: Mapping[WorkerId, ControlBlock], founders: int) -> int:
    """Return the initial shares that their founders have not recorded."""
    unclaimed = 0
    for rank, shares in enumerate(share_out(founders)):
        founder = words.get(WorkerId(rank, 0))
        if founder is None or not WorkerStatus(founder).initial_mass:
            unclaimed += shares
    return unclaimed


def _sent(readers: Mapping[WorkerId, MailboxReader], member: WorkerId, rank: int, block: int) -> _Sent:
    """Return what a member has sent to a rank."""
    own = readers[member]
    announcement = own.announcement(rank, block)
    sequence = announcement.sequence
    if sequence == 0:
        return _Sent(0, 0, member)
    total = own.sent_shares(rank, block, sequence)
    last = own.details(rank, block, sequence).shares
    if announcement.taken_back:
        return _Sent(total - last, 0, member)
    receiver = WorkerId(rank, announcement.generation)
    # A later acknowledgement counts, too: the messages of a successor are read after those of the sender.
    read = receiver in readers and readers[receiver].has_acknowledged(member, block, sequence)
    return _Sent(total, 0 if read else last, receiver, announcement.given_up)


def audit(job: MemberTable, founders: int, attempts: int = 100, timeout_s: float = math.inf) -> Ledger:
    """Return the ledger of a running job, from a snapshot that no transfer of mass interrupted.

    The words by which mass changes hands are read, then all words are copied, then the first are read again. If they
    are unchanged, the details and totals that they select have not changed either. The words of ended workers are not
    copied, because they cannot change; with hundreds of those, mass would move during every copy.

    Raises:
        TimeoutError: mass changed hands during each of `attempts` copies, or of those made in `timeout_s` seconds.
    """
    fence = load_fence()
    size = control_block.size(job.capacity * job.blocks)
    ended = {member: job.open(member) for member in job.all_members() if job.dead(member) and job.words_known(member)}
    before = _transfers(job, ended)
    deadline = time.monotonic() + timeout_s
    made = 0
    while made == 0 or (made < attempts and time.monotonic() < deadline):
        made += 1
        fence()
        words = {member: _copy(job.open(member), range(size)) for member in before}
        fence()
        after = _transfers(job, ended)
        if after == before:
            alive = {member for member, own in words.items() if not WorkerStatus(own).gone and not job.dead(member)}
            words |= ended
            # The mass of the last worker is in the final model, even if that worker has ended on its host.
            alive |= {member for member, own in words.items() if WorkerStatus(own).final_model == FinalModel.HELD}
            unknown = job.ranks_with_unknown_words()
            return balance(words, alive, job.capacity, founders, job.same_host, job.blocks, unknown)
        before = after
    raise TimeoutError(f"could not read a consistent snapshot of the push-sum weights in {made} attempts; try again")


def _copy(words: ControlBlock, indices: range) -> ControlBlock:
    """Copy some control words. Those in memory are copied in one call, because mass keeps moving meanwhile."""
    if isinstance(words, memoryview):
        return memoryview(words[indices.start : indices.stop : indices.step].tobytes()).cast("Q")
    return [words[index] for index in indices]


def _transfers(job: MemberTable, ended: Container[WorkerId]) -> dict[WorkerId, _Transfers]:
    """Copy the words by which mass changes hands, for every member that is not in `ended`."""
    mailboxes = job.capacity * job.blocks
    first_acknowledgement = control_block.acknowledgement(mailboxes, 0)
    announcements = range(control_block.HEADER, first_acknowledgement, control_block.ANNOUNCEMENT_SIZE)
    acknowledgements = range(first_acknowledgement, control_block.size(mailboxes), control_block.ACKNOWLEDGEMENT_SIZE)
    found = {}
    for member in job.all_members():
        if member not in ended and job.words_known(member):
            own = job.open(member)
            status = WorkerStatus(own)
            found[member] = _Transfers(
                status.initial_mass, status.minted_mass, _copy(own, announcements), _copy(own, acknowledgements)
            )
    return found
