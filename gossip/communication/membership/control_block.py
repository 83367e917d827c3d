"""Memory layout of a worker's control block, a shared array of atomic 64-bit words.

Only the owning worker writes its control block, and all peers read it. Every state change is one aligned store:

    header            [HEADER_SIZE]                      life cycle, step counters, initial mass, published weights
    announcements     [mailboxes, ANNOUNCEMENT_SIZE]     per receiver: the announcement and two sets of message details
    acknowledgements  [mailboxes, ACKNOWLEDGEMENT_SIZE]  per sender: the acknowledgement and two running mass totals

Large models are exchanged in blocks, each with its own messages, so there is one mailbox per rank and weight block.

The message details and running totals are double-buffered. The inactive copy is written first, and storing the
announcement or acknowledgement activates it. Readers therefore never see a partial update, even if the writer crashes.

Use status.py and mailboxes.py to read and write a control block.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from gosgd.gossip.communication.membership.member import MAX_BLOCKS as MAX_BLOCKS
from gosgd.gossip.communication.membership.member import State as State
from gosgd.gossip.communication.membership.member import WorkerId as WorkerId

WORD_BYTES = 8
UINT64_MASK = (1 << 64) - 1
MAGIC = 0x676F736764_0001


class ControlBlock(Protocol):
    """Array of unsigned 64-bit words; each load and store is atomic. A memoryview, except in tests."""

    def __getitem__(self, index: int, /) -> int: ...

    def __setitem__(self, index: int, value: int, /) -> None: ...


HEADER_SIZE = 48
MAGIC_INDEX = 0  # set to MAGIC once the model's size and fingerprint are written
STATE = 1
STEP = 2  # position in the learning-rate schedule
PROCESS_STEPS = 3  # local steps taken by this process
INITIAL_MASS = 4  # initial push-sum weight, in mass units
MINTED_MASS = 5  # push-sum weight that the worker added to the job because its own had almost reached zero
NUMEL = 6  # number of elements in the flat weight vector
FINGERPRINT = 7  # hash that identifies the model
PUBLISH_STARTED = 8  # number of weight blocks that the worker has started to publish
PUBLISH_COUNT = 9  # number of weight blocks that the worker has finished publishing
FINAL_MODEL = 10  # a `FinalModel` value
STEP_NS = 11  # for `rho: auto`: duration of a local step
MESSAGE_NS = 12  # for `rho: auto`: time to send one message and merge one message
LINK_INTERVAL_NS = 13  # for `rho: auto`: shortest message interval per worker pair that the network sustains
STOP_REASON = 14  # a `StopReason` value
HELD_MASS = 15  # current push-sum weight (of the first weight block); only a hint for peers
DRIFT = 16  # estimated distance from the mean weights (see adaptive_peers.py), in units of 1 / DRIFT_SCALE
STEPS_BEFORE_RESUME = 17  # total steps of all workers before the job was resumed, as known to this worker
JOB_PHASE = 18  # a `JobPhase` value
READS_GPU = 19  # 1 if the worker can read its peers' GPU memory; fixed once the worker is visible
LOST_STEPS = 20  # steps lost because all workers failed; set by the worker that restarted training
PUBLISHED_STEP = 21  # global step at which the weights were last published
BOOTSTRAP_PEER = 22  # 1 + rank of the remote peer that should send this joining worker its weights, or 0
UPDATE_WEIGHT = 23  # sum of the worker's relative push-sum weight over its steps, scaled by `WEIGHT_SCALE`
MASS_CLAIM = 24  # push-sum weight held + sent - received, modulo 2^64 (see compensation.py)
MASS_CLAIM_CHECKSUM = 25  # `MASS_CLAIM` plus a checksum of the peers included in it, modulo 2^64
NOTE_COUNT = 26  # number of membership messages posted (see balanced_sync/quorum.py)
HEARTBEAT = 27  # heartbeat counter (see failure_detector.py)
LOCAL_BATCH_SIZE = 28  # 1 + local batch size of the last step if the workers split a global batch, otherwise 0
SNAPSHOT_METADATA = HEADER_SIZE - 2 * (MAX_BLOCKS + 1)  # start of the (step, mass) pairs of published blocks

DRIFT_SCALE = 1 << 20
WEIGHT_SCALE = 1 << 16

ANNOUNCEMENT_SIZE = 16
LOST_MASS = 1  # offset of the total mass of lost messages to this rank
DETAILS_OFFSET = 2
DETAILS_SIZE = 4
SLOT, MASS, SENDER_STEP, SENT_MASS = range(DETAILS_SIZE)
TRANSFER_NS = DETAILS_OFFSET + 2 * DETAILS_SIZE  # network transfer time; set only in the receiving host's copy

SLOT_INDEX_MASK = (1 << 32) - 1
"""Mask that extracts the buffer index from a message's packed slot descriptor (see vector_layout.py)."""
ON_GPU = 1 << 40
"""Flag in a message's packed slot descriptor: the buffer is in the sender's GPU memory."""

ACKNOWLEDGEMENT_SIZE = 4
RECEIVED_MASS = 1  # offset of the double-buffered running total of received mass

_SEQUENCE_BITS = 40
_SEQUENCE_MASK = (1 << _SEQUENCE_BITS) - 1
_GENERATION_MASK = (1 << 22) - 1
RECLAIM_OR_PARITY_BIT = 1 << 62
"""Set in an announcement if the sender reclaimed the message. In an acknowledgement, it is the double-buffer index."""
LOST_BIT = 1 << 63
"""Announcement flag: the receiver has exited, and the sender cannot tell whether it read the message."""


class MailboxLayout(NamedTuple):
    """Indexing of a worker's mailboxes. There is one mailbox per peer rank and weight block."""

    capacity: int  # maximum number of ranks
    blocks: int  # number of blocks that the weights are split into

    @property
    def total(self) -> int:
        return self.capacity * self.blocks

    def of(self, rank: int, block: int) -> int:
        """Return the mailbox index for a peer rank and weight block."""
        return rank * self.blocks + block


def word_count(num_mailboxes: int) -> int:
    """Return the size of a control block in 64-bit words."""
    return HEADER_SIZE + num_mailboxes * (ANNOUNCEMENT_SIZE + ACKNOWLEDGEMENT_SIZE)


def infer_block_count(words: int, capacity: int) -> int:
    """Infer the number of weight blocks from a control block's size. Returns 0 if the size is too small."""
    return max(0, words - HEADER_SIZE) // (capacity * (ANNOUNCEMENT_SIZE + ACKNOWLEDGEMENT_SIZE))


def announcement_index(mailbox: int) -> int:
    """Return the word index of a mailbox's announcement, which is followed by the message details."""
    return HEADER_SIZE + mailbox * ANNOUNCEMENT_SIZE


def details_index(mailbox: int, sequence: int) -> int:
    """Return the word index of the details of message number `sequence`."""
    return announcement_index(mailbox) + DETAILS_OFFSET + DETAILS_SIZE * (sequence & 1)


def acknowledgement_index(num_mailboxes: int, mailbox: int) -> int:
    """Return the word index of a mailbox's acknowledgement, which is followed by the running mass totals."""
    return HEADER_SIZE + num_mailboxes * ANNOUNCEMENT_SIZE + mailbox * ACKNOWLEDGEMENT_SIZE


def pack_sequence(sequence: int, generation: int) -> int:
    """Pack a message sequence number and the peer's generation into one word."""
    assert 0 <= sequence <= _SEQUENCE_MASK and 0 <= generation <= _GENERATION_MASK
    return generation << _SEQUENCE_BITS | sequence


def unpack_sequence(word: int) -> int:
    return word & _SEQUENCE_MASK


def unpack_generation(word: int) -> int:
    return word >> _SEQUENCE_BITS & _GENERATION_MASK
