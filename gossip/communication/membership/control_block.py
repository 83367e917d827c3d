"""Memory layout of a worker's control block, a shared array of atomic 64-bit words.

Only the owning worker writes its control block, and all peers read it. Every state change is one aligned store:

    header            [HEADER_SIZE]                      life cycle, step counters, initial mass, published weights
    announcements     [mailboxes, ANNOUNCEMENT_SIZE]     per receiver: the announcement and two sets of message details
    acknowledgements  [mailboxes, ACKNOWLEDGEMENT_SIZE]  per sender: the acknowledgement and two running mass totals

An announcement tells a peer that a message is ready to read, and mass is the push-sum weight. Large models are sent in
contiguous blocks, so there is one mailbox (a one-message queue) per peer rank and block.

The message details and running totals are double-buffered. The inactive copy is written first, and storing the
announcement or acknowledgement activates it. Readers therefore never see a partial update, even if the writer crashes.

Use status.py and mailboxes.py to read and write a control block.
"""

from typing import Protocol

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


MAGIC_INDEX = 0  # set to MAGIC once the model's size and fingerprint are written
STATE = 1
STEP = 2  # position in the learning-rate schedule
PROCESS_STEPS = 3  # local steps taken by this process
INITIAL_MASS = 4  # initial push-sum weight, as a fixed-point integer
MINTED_MASS = 5  # push-sum weight that the worker added to the job because its own had almost reached zero
NUMEL = 6  # number of elements in the flat weight vector
FINGERPRINT = 7  # hash that identifies the model
PUBLISH_STARTED = 8  # number of weight blocks whose copy to shared memory (for evaluation) has started
PUBLISH_COUNT = 9  # number of weight blocks whose copy to shared memory has finished
FINAL_MODEL = 10  # whether the worker holds or is waiting for the job's final model (a `FinalModel` value)
STEP_NS = 11  # duration of a local step, used to tune the gossip rate
MESSAGE_NS = 12  # time to send one message and merge one message, used to tune the gossip rate
LINK_INTERVAL_NS = 13  # shortest interval between a remote peer's messages that the network can sustain
STOP_REASON = 14  # a `StopReason` value
HELD_MASS = 15  # current push-sum weight of the model's first block; peers treat it as an estimate
DRIFT = 16  # estimated distance from the mean weights (see adaptive_peers.py), in units of 1 / DRIFT_SCALE
STEPS_BEFORE_RESUME = 17  # total steps of all workers before the job was resumed, as known to this worker
JOB_PHASE = 18  # a `JobPhase` value
READS_GPU = 19  # 1 if the worker can read its peers' GPU memory; constant after start-up
LOST_STEPS = 20  # steps lost because all workers failed; set by the worker that restarted training
PUBLISHED_STEP = 21  # global step at which the worker last shared its weights for evaluation
BOOTSTRAP_PEER = 22  # 1 + rank of the remote peer that should send this joining worker its weights, or 0
UPDATE_WEIGHT = 23  # running sum over steps of (push-sum weight / mean over workers), times `WEIGHT_SCALE`
MASS_CLAIM = 24  # push-sum weight held + sent - received (mod 2^64); peers add these up to get the job's total
MASS_CLAIM_CHECKSUM = 25  # `MASS_CLAIM` + CRC of the worker list (mod 2^64), to detect peers with a different list
NOTE_COUNT = 26  # incremented when the worker posts a new process-group status, so that peers reread it
HEARTBEAT = 27  # heartbeat counter (see failure_detector.py)
LOCAL_BATCH_SIZE = 28  # 1 + local batch size of the last step if the workers split a global batch, otherwise 0
SENT_BYTES = 29  # 1 + bytes that this rank has sent since the start of training, or 0 if unknown
PUBLISHED_SENT_BYTES = 30  # `SENT_BYTES` when the worker last shared its weights for evaluation
PUSH_INTERVAL_NS = 31  # shortest interval between the worker's pushes that its network link can sustain
PLANNED_PUSHES = 32  # running sum over steps of the push rate to the whole job, times `PUSH_SCALE`
PLANNED_HOST_PUSHES = 33  # the same for the additional pushes within the worker's host
PERIOD_NS = 34  # mean time from one step to the next, including communication and pauses
WANTS_SNAPSHOTS = 35  # 1 while remote workers should delay their exit, so that this worker can read their last weights
TRANSFERRED_BYTES = 36  # bytes that the worker has read from other hosts; written by its network thread
CHAIN_ID = 37  # hash of the members of the final average (see chain_average.py), or `UINT64_MASK` after withdrawing
AVERAGED_ELEMENTS = 38  # number of leading weights that the worker has added to the final average
IN_FINAL_AVERAGE = 39  # 1 once that average is committed
RANGE_REQUESTS = 40  # a `RangeRequest` of two bits for each block
RELAYED_ELEMENTS = 41  # number of leading weights of the final model that the worker has downloaded
HANDED_OVER = 42  # 1 once a peer has received all the last weights of this leaving worker
LOAD_NOTICE = 43  # tells the peers that the script has loaded weights (see load_vote.py and peer_exchange.py)
SNAPSHOT_METADATA = 44  # start of the metadata of each entry in the ring buffer of published weights
SNAPSHOT_METADATA_SIZE = 6
HEADER_SIZE = (SNAPSHOT_METADATA + SNAPSHOT_METADATA_SIZE * (MAX_BLOCKS + 1) + 7) // 8 * 8  # whole cache lines

DRIFT_SCALE = 1 << 20
WEIGHT_SCALE = 1 << 16
PUSH_SCALE = 1 << 24

ANNOUNCEMENT_SIZE = 16
LOST_MASS = 1  # offset of the total push-sum weight of messages that were lost on the way to this peer
DETAILS_OFFSET = 2
DETAILS_SIZE = 4
DETAILS_OFFSETS = DETAILS_OFFSET, DETAILS_OFFSET + DETAILS_SIZE  # of messages with even and odd sequence numbers
SLOT, MASS, SENDER_STEP, SENT_MASS = range(DETAILS_SIZE)
TRANSFER_NS = DETAILS_OFFSET + 2 * DETAILS_SIZE  # network transfer time; set only in the receiving host's copy
DEPARTURE_NS = TRANSFER_NS + 1  # when a paced message may leave for another host, on the sender's clock; otherwise 0
LOAD_TAG = DEPARTURE_NS + 1  # the four words of a `LoadTag`

SLOT_INDEX_MASK = (1 << 32) - 1
"""Extracts the buffer index from the 64-bit word that encodes a message's location and format."""
ON_GPU = 1 << 40
"""Bit that is set in a message's location word if the message is stored in the sender's GPU memory."""

ACKNOWLEDGEMENT_SIZE = 4
RECEIVED_MASS = 1  # offset of the total push-sum weight received from this peer (two words, written alternately)
TRANSFER_END_NS = 3  # offset of the time at which the last message left this peer; written by the network thread

_SEQUENCE_BITS = 40
_SEQUENCE_MASK = (1 << _SEQUENCE_BITS) - 1
_GENERATION_MASK = (1 << 22) - 1
RECLAIM_OR_PARITY_BIT = 1 << 62
"""Flag stored with a message's sequence number. The sender sets it to take back an unread message. The receiver uses
it in acknowledgements to say which of the two `RECEIVED_MASS` words is current."""
LOST_BIT = 1 << 63
"""Set by a message's sender if the receiver has exited and it is unknown whether the message was read."""


class MailboxLayout:
    """Locates the mailboxes, which are one-message queues, in a control block.

    Args:
        capacity: maximum number of ranks.
        blocks: number of blocks that the weights are split into.

    Attributes:
        announcements: the index of the first word of each announcement, by the peer's rank and the block.
        acknowledgements: the same for the acknowledgements.
    """

    def __init__(self, capacity: int, blocks: int) -> None:
        self.capacity, self.blocks, self.total = capacity, blocks, capacity * blocks
        first_acknowledgement = acknowledgement_index(self.total, 0)
        self.announcements = self._by_rank(range(HEADER_SIZE, first_acknowledgement, ANNOUNCEMENT_SIZE))
        self.acknowledgements = self._by_rank(
            range(first_acknowledgement, word_count(self.total), ACKNOWLEDGEMENT_SIZE)
        )

    def _by_rank(self, indices: range) -> list[range]:
        return [indices[rank * self.blocks : (rank + 1) * self.blocks] for rank in range(self.capacity)]

    def of(self, rank: int, block: int) -> int:
        """Return the mailbox index for a peer rank and weight block."""
        return rank * self.blocks + block


def word_count(num_mailboxes: int) -> int:
    """Return the number of 64-bit words in a worker's shared state array (its control block)."""
    return HEADER_SIZE + num_mailboxes * (ANNOUNCEMENT_SIZE + ACKNOWLEDGEMENT_SIZE)


def infer_block_count(words: int, capacity: int) -> int:
    """Infer how many blocks the model is split into by inverting `word_count`. Returns 0 if `words` is too small."""
    return max(0, words - HEADER_SIZE) // (capacity * (ANNOUNCEMENT_SIZE + ACKNOWLEDGEMENT_SIZE))


def announcement_index(mailbox: int) -> int:
    """Return the index of the word that a sender sets to tell the receiver that a new message is ready."""
    return HEADER_SIZE + mailbox * ANNOUNCEMENT_SIZE


def details_index(mailbox: int, sequence: int) -> int:
    """Return the index of a message's metadata. Odd and even sequence numbers alternate between two locations."""
    return announcement_index(mailbox) + DETAILS_OFFSETS[sequence & 1]


def acknowledgement_index(num_mailboxes: int, mailbox: int) -> int:
    """Return the index of the word that a receiver sets to tell the sender that a message has been read."""
    return HEADER_SIZE + num_mailboxes * ANNOUNCEMENT_SIZE + mailbox * ACKNOWLEDGEMENT_SIZE


def pack_sequence(sequence: int, generation: int) -> int:
    """Pack a message sequence number and the peer's restart count (`generation`) into one 64-bit word."""
    assert 0 <= sequence <= _SEQUENCE_MASK and 0 <= generation <= _GENERATION_MASK
    return generation << _SEQUENCE_BITS | sequence


def unpack_sequence(word: int) -> int:
    return word & _SEQUENCE_MASK


def unpack_generation(word: int) -> int:
    return word >> _SEQUENCE_BITS & _GENERATION_MASK
