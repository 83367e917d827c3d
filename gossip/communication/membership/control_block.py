"""Layout of a member's 64-bit control words.

Each member has an array of words that it alone writes and all others read. Every change of state is one aligned store:

    header            [HEADER]                       life cycle, step counters, initial mass, published weights
    announcements     [lanes, ANNOUNCEMENT_SIZE]     per receiver: the announcement, and two sets of details
    acknowledgements  [lanes, ACKNOWLEDGEMENT_SIZE]  per sender: the acknowledgement, and two running totals

The weights of a large model are exchanged in blocks. Each block has its own messages, so there is one *lane* for every
rank and block (see `MailboxLayout`).

The two sets of details, like the two totals, are used in turn. Each is complete before the announcement or the
acknowledgement that selects it is stored. So a reader sees the state before or after a change, never a part of it, even
if the member dies in between.

This module is only the layout. Other code reads and writes the words through status.py and lanes.py.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from gosgd.gossip.communication.membership.member import MAX_BLOCKS as MAX_BLOCKS
from gosgd.gossip.communication.membership.member import State as State
from gosgd.gossip.communication.membership.member import WorkerId as WorkerId

WORD = 8
MASK = (1 << 64) - 1
MAGIC = 0x676F736764_0001


class ControlBlock(Protocol):
    """Array of unsigned 64-bit words; each load and store is atomic. A memoryview, except in tests."""

    def __getitem__(self, index: int, /) -> int: ...

    def __setitem__(self, index: int, value: int, /) -> None: ...


HEADER = 48
VALID = 0  # MAGIC once the member has described its model
STATE = 1
STEP = 2  # position in the learning-rate schedule
DONE = 3  # local steps made by this process
INITIAL = 4  # initial shares
MINTED = 5  # shares added because it held almost none
DIMENSION = 6  # elements of its weight vector
FINGERPRINT = 7  # of its model
PUBLISHING = 8  # number of blocks of weights whose publication has begun
PUBLISHED = 9  # number of those that are complete
FINAL_MODEL = 10  # a value of member.FinalModel
STEP_NS = 11  # with `rho: auto`, the duration of its local steps in nanoseconds
MESSAGE_NS = 12  # likewise, the time that it spends on a message
LINK_INTERVAL_NS = 13  # likewise, the time between two messages of a pair that the link of its host can carry
FINISHED = 14  # a value of member.Finish
HELD = 15  # shares of the first block that it holds, as a hint for peers
DRIFT = 16  # e of gosgd.gossip.methods.gosgd.adaptive_peers, in units of 1 / DRIFT_SCALE
EARLIER = 17  # steps of all workers in the earlier job that this one resumes, as far as this member knows
JOB = 18  # a value of member.JobPhase
READS_GPU = 19  # 1 if it reads messages in the GPU memory of others; final when it appears
LOST = 20  # steps that no weights contain because all workers died; known to the member that began again
PUBLISHED_AT = 21  # step of the job at the newest publication
SPONSOR = 22  # one more than the rank of the member of another host that is to send it weights; 0 for none
UPDATE_WEIGHT = (
    23  # sum of the weights of its updates (gosgd.gossip.methods.gosgd.compensation), in units of 1 / WEIGHT_SCALE
)
CLAIM = 24  # its claim to mass, modulo 2^64
CLAIM_CHECK = 25  # its claim plus the checksum of the workers that the claim counts, modulo 2^64
NOTE = 26  # number of notes that it has posted (gosgd.gossip.methods.balanced_sync.quorum)
BEAT = 27  # grows while its process runs (gosgd.gossip.communication.membership.failure_detector)
PART = 28  # one more than its samples in the last step, if the members divide one batch; otherwise 0
PUBLICATION = HEADER - 2 * (MAX_BLOCKS + 1)  # (step, mass) of every published block

DRIFT_SCALE = 1 << 20
WEIGHT_SCALE = 1 << 16

ANNOUNCEMENT_SIZE = 16
GIVEN_UP_MASS = 1  # shares of all messages to this rank that were given up
DETAILS = 2
DETAILS_SIZE = 4
SLOT, MASS, AT_STEP, SENT = range(DETAILS_SIZE)
TRANSFER_NS = DETAILS + 2 * DETAILS_SIZE  # duration of the read; only in the copy of the words on another host

SLOT_INDEX = (1 << 32) - 1
"""The part of a SLOT word that holds the slot's number; vector_layout.py uses bits above it."""
ON_GPU = 1 << 40
"""In a SLOT word: the message lies in the GPU memory of its sender."""

ACKNOWLEDGEMENT_SIZE = 4
RECEIVED = 1  # two running totals of received shares

_SEQUENCE_BITS = 40
_SEQUENCE = (1 << _SEQUENCE_BITS) - 1
_GENERATION = (1 << 22) - 1
FLAG = 1 << 62
"""In an announcement: its sender has taken it back. In an acknowledgement: selects the valid running total."""
GIVEN_UP = 1 << 63
"""In an announcement: its receiver has ended, and it is unknown whether it had read the message."""


class MailboxLayout(NamedTuple):
    """Numbers of the queues between one member and the others: one for every rank and block of the weights."""

    capacity: int
    blocks: int

    @property
    def total(self) -> int:
        """Number of lanes."""
        return self.capacity * self.blocks

    def of(self, rank: int, block: int) -> int:
        """Return the number of a lane."""
        return rank * self.blocks + block


def size(mailboxes: int) -> int:
    """Return the number of control words of a member."""
    return HEADER + mailboxes * (ANNOUNCEMENT_SIZE + ACKNOWLEDGEMENT_SIZE)


def blocks(words: int, capacity: int) -> int:
    """Return the number of blocks that fits a number of control words. It is 0 if there are too few words."""
    return max(0, words - HEADER) // (capacity * (ANNOUNCEMENT_SIZE + ACKNOWLEDGEMENT_SIZE))


def announcement(mailbox: int) -> int:
    """Return the index of the announcement to the receiver of a lane. Its details follow it."""
    return HEADER + mailbox * ANNOUNCEMENT_SIZE


def details(mailbox: int, sequence: int) -> int:
    """Return the index of the details that announcement `sequence` of a lane uses."""
    return announcement(mailbox) + DETAILS + DETAILS_SIZE * (sequence & 1)


def acknowledgement(mailboxes: int, mailbox: int) -> int:
    """Return the index of the acknowledgement to the sender of a lane. Its totals follow it."""
    return HEADER + mailboxes * ANNOUNCEMENT_SIZE + mailbox * ACKNOWLEDGEMENT_SIZE


def pack(sequence: int, generation: int) -> int:
    """Combine a sequence number and the generation of the member on the other side into one word."""
    assert 0 <= sequence <= _SEQUENCE and 0 <= generation <= _GENERATION
    return generation << _SEQUENCE_BITS | sequence


def sequence_of(word: int) -> int:
    """Return the sequence number in an announcement or an acknowledgement."""
    return word & _SEQUENCE


def generation_of(word: int) -> int:
    """Return the generation of the member on the other side in an announcement or an acknowledgement."""
    return word >> _SEQUENCE_BITS & _GENERATION
