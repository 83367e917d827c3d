"""Control messages between hosts: worker addresses, worker status, process-group membership and step counts.

Updates carry state rather than events, and newer updates supersede older updates. They can therefore safely be lost,
duplicated or reordered. An update omits only the values that its recipient has confirmed.
"""

import base64
import math
import struct
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ControlBlock, MailboxLayout, WorkerId
from gosgd.gossip.communication.store.signed_records import sign, verify
from gosgd.gossip.communication.transports.remote.nixl import HOST_DEVICE_INDEX

INITIAL_WEIGHTS, FINAL_MODEL = "initial weights", "final model"
"""Names of offers. A last word, such as a digest, tells different versions apart."""
_TAG_BYTES = 8
_MSG_ADDRESS, _MSG_HISTORY, _MSG_NOTE, _MSG_UPDATE, _MSG_WEIGHTS = b"A", b"H", b"N", b"U", b"W"
_WEIGHTS_HEADER = struct.Struct("<QQQQ")
_HEADER = struct.Struct("<QQQQ??ddI")
_MAX_WORDS = 1 << 22


@dataclass(frozen=True)
class WorkerAddress:
    """Everything needed to connect to a worker and read its memory. Pointers refer to the worker's address space."""

    member: WorkerId
    metadata: bytes  # NIXL agent metadata
    words: int  # pointer to the worker's status array
    slots: Mapping[int, int] = field(default_factory=dict)  # buffer index (with `ON_GPU` flag) -> pointer
    published: int = 0  # pointer to the weight snapshot for evaluation, or 0 if there is none
    device: int = HOST_DEVICE_INDEX  # index of the GPU that holds the message buffers, if any
    edition: int = 0  # version number, incremented whenever a field changes
    offers: Mapping[str, int] = field(default_factory=dict)  # name -> pointer; see `MultiHost.offer`

    def to_record(self) -> dict[str, Any]:
        """Return the address as a JSON-serializable dict."""
        metadata = base64.b64encode(self.metadata).decode()
        return {**asdict(self), "metadata": metadata, "slots": list(self.slots.items())}

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> WorkerAddress:
        """Parse the output of `to_record`. Raises `ValueError` if an incompatible gosgd version wrote it."""
        try:
            worker_id, metadata = WorkerId(*record["member"]), base64.b64decode(record["metadata"])
            return cls(**{**record, "member": worker_id, "metadata": metadata, "slots": dict(record["slots"])})
        except (LookupError, TypeError, ValueError) as error:
            raise ValueError(
                f"cannot parse the address that another worker has published ({error!r}); install the same version of"
                " gosgd on every host"
            ) from None


def find_offer(offers: Mapping[str, int], name: str) -> int:
    """Return the pointer to the offer `name` or to any version of it, or 0 if there is none."""
    return next((pointer for offer, pointer in offers.items() if name in (offer, offer.rpartition(" ")[0])), 0)


class StateUpdate(NamedTuple):
    """A full or partial copy of a worker's status array (control block), sent to a remote peer."""

    member: WorkerId
    serial: int  # sequence number, which increases with every update
    confirmed: int  # acknowledges the recipient's updates up to this sequence number
    ended: bool  # whether the worker has exited, which makes this its final update
    complete: bool  # whether `words` covers the whole array, not only the entries that concern the recipient
    words: Mapping[int, int]  # entries of the worker's status array, by index
    sent_at: float = -math.inf  # on the sender's clock; final updates have no timestamp
    clock_offset_s: float = math.inf  # the sender's `PeerClock.offset_s` for the recipient


class HistoryUpdate(NamedTuple):
    """The step counts of all workers as known to `sender`, serialized with `JobHistory.to_record`."""

    sender: WorkerId
    record: Mapping[str, Any]


class NoteUpdate(NamedTuple):
    """Carries a worker's `Transport.post_note` text to another host, which keeps only the highest `edition`."""

    member: WorkerId
    edition: int  # version number
    text: str
    totals: str = ""  # the text of `Transport.post_totals`


class EagerWeights(NamedTuple):
    """The content of a small message, sent just before its announcement. If it is lost, the receiver reads it."""

    member: WorkerId
    block: int
    sequence: int
    data: bytes


def control_words_for_peer(
    rank: int, words: ControlBlock, mailboxes: MailboxLayout, blocks: Iterable[int] | None = None
) -> dict[int, int]:
    """Return the entries of a worker's shared state that `rank` needs: its status, and its messages to and from `rank`.

    Reading in ascending order needs no lock: a message's ready flag is read before its metadata, which does not change
    until the peer has responded.

    Args:
        blocks: include only the messages to `rank` with these blocks of the weights, instead of all.
    """
    first_mailbox = mailboxes.of(rank, 0)
    index_ranges = (
        (0, control_block.SNAPSHOT_METADATA),  # the rest of the header is downloaded with each snapshot
        *(
            (control_block.announcement_index(first_mailbox + block), control_block.ANNOUNCEMENT_SIZE)
            for block in (range(mailboxes.blocks) if blocks is None else blocks)
        ),
        (
            control_block.acknowledgement_index(mailboxes.total, first_mailbox),
            mailboxes.blocks * control_block.ACKNOWLEDGEMENT_SIZE,
        ),
    )
    return {index: words[index] for start, length in index_ranges for index in range(start, start + length)}


class Codec:
    """Encodes and decodes control messages. `key` is the job's signing key (see signed_records.py)."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self.tag = sign(key, "tag", None)[:_TAG_BYTES]  # message prefix that identifies the job

    def encode_address(self, address: WorkerAddress) -> bytes:
        """Addresses are signed, because they determine which memory the receiver reads."""
        return self.tag + _MSG_ADDRESS + sign(self._key, "address", address.to_record())

    def encode_history(self, update: HistoryUpdate) -> bytes:
        """The history is signed, because it determines when the job ends and which workers still belong to it."""
        return self.tag + _MSG_HISTORY + sign(self._key, "history", update)

    def encode_note(self, update: NoteUpdate) -> bytes:
        """Membership messages are signed, because they determine which workers form a process group."""
        return self.tag + _MSG_NOTE + sign(self._key, "note", update)

    def encode_update(self, update: StateUpdate) -> bytes:
        worker_id, *fields, words, sent_at, clock_offset_s = update
        payload = struct.pack(f"<{2 * len(words)}Q", *words, *words.values())
        header = _HEADER.pack(*worker_id, *fields, sent_at, clock_offset_s, len(words))
        return self.tag + _MSG_UPDATE + header + zlib.compress(payload, 1)

    def encode_weights(self, weights: EagerWeights) -> bytes:
        header = _WEIGHTS_HEADER.pack(*weights.member, weights.block, weights.sequence)
        return self.tag + _MSG_WEIGHTS + header + weights.data

    def decode(self, message: bytes) -> WorkerAddress | EagerWeights | HistoryUpdate | NoteUpdate | StateUpdate:
        """Decode a control message. Raises `ValueError` if it is malformed or belongs to another job."""
        tag, kind, content = message[:_TAG_BYTES], message[_TAG_BYTES : _TAG_BYTES + 1], message[_TAG_BYTES + 1 :]
        if tag == self.tag and kind == _MSG_ADDRESS:
            return WorkerAddress.from_record(verify(self._key, "address", content))
        if tag == self.tag and kind == _MSG_HISTORY:
            sender, record = verify(self._key, "history", content)
            return HistoryUpdate(WorkerId(*sender), record)
        if tag == self.tag and kind == _MSG_NOTE:
            worker_id, *fields = verify(self._key, "note", content)
            return NoteUpdate(WorkerId(*worker_id), *fields)
        if tag == self.tag and kind == _MSG_WEIGHTS and len(content) > _WEIGHTS_HEADER.size:
            rank, generation, block, sequence = _WEIGHTS_HEADER.unpack_from(content)
            return EagerWeights(WorkerId(rank, generation), block, sequence, content[_WEIGHTS_HEADER.size :])
        if tag != self.tag or kind != _MSG_UPDATE:
            raise ValueError("got a message of another job")
        try:
            rank, generation, serial, confirmed, ended, complete, *times, count = _HEADER.unpack_from(content)
            max_bytes = struct.calcsize(f"<{2 * min(count, _MAX_WORDS)}Q")
            payload = struct.unpack(
                f"<{2 * count}Q", zlib.decompressobj().decompress(content[_HEADER.size :], max_bytes)
            )
        except (struct.error, zlib.error) as error:
            raise ValueError(f"cannot decode a status message from a worker on another host: {error}") from None
        words = dict(zip(payload[:count], payload[count:], strict=True))
        return StateUpdate(WorkerId(rank, generation), serial, confirmed, ended, complete, words, *times)
