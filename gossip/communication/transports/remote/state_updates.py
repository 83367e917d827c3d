"""Messages between members on different hosts: memory addresses, control words, notes, and the history of the job.

An update describes a state, not an event: a later one replaces an earlier one, so an update may be lost, repeated or
overtaken.
"""

from __future__ import annotations

import base64
import struct
import zlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ControlBlock, MailboxLayout, WorkerId
from gosgd.gossip.communication.store.signed_records import sign, verify
from gosgd.gossip.communication.transports.remote.nixl import IN_HOST

_TAG_BYTES = 8
_ADDRESS, _HISTORY, _NOTE, _UPDATE = b"A", b"H", b"N", b"U"
_HEADER = struct.Struct("<QQQQ??I")
_MAX_WORDS = 1 << 22


@dataclass(frozen=True)
class MemberAddress:
    """Data with which other hosts connect to a member and read its memory. Addresses belong to its process.

    Attributes:
        metadata: of its NIXL agent.
        words: address of its control words.
        slots: address of each slot; the key is the slot's number, with ON_GPU for slots in GPU memory.
        published: address of its published weights; 0 while it has none.
        initial: address of the weights that founders begin with; 0 if it offers none.
        device: number of its GPU; IN_HOST if its slots lie in host memory.
        edition: grows when a field changes; of several descriptions the newest edition is valid.
        final: address of the final model of the job; 0 if it offers none.
    """

    member: WorkerId
    metadata: bytes
    words: int
    slots: Mapping[int, int] = field(default_factory=dict)
    published: int = 0
    initial: int = 0
    device: int = IN_HOST
    edition: int = 0
    final: int = 0

    def to_record(self) -> dict[str, Any]:
        """Fields as values that JSON can hold."""
        metadata = base64.b64encode(self.metadata).decode()
        return {**asdict(self), "metadata": metadata, "slots": list(self.slots.items())}

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> MemberAddress:
        """The address that `to_record` gave.

        Raises:
            ValueError: the record has other fields; it was written by another version.
        """
        try:
            member, metadata = WorkerId(*record["member"]), base64.b64decode(record["metadata"])
            return cls(**{**record, "member": member, "metadata": metadata, "slots": dict(record["slots"])})
        except (LookupError, TypeError, ValueError) as error:
            raise ValueError(
                f"cannot parse the address that another worker has published ({error!r}); install the same version of"
                " gosgd on every host"
            ) from None


class StateUpdate(NamedTuple):
    """Control words of a member, as its host knows them.

    Attributes:
        serial: grows with every update of this member to this receiver.
        confirmed: serial of the last update that the sender has received from the receiver.
        ended: whether the member's process has ended; this is its last update.
        complete: whether these are all control words of the member.
        words: values by index.
    """

    member: WorkerId
    serial: int
    confirmed: int
    ended: bool
    complete: bool
    words: Mapping[int, int]


class HistoryUpdate(NamedTuple):
    """What a member knows of all members so far, as `JobHistory.to_record` gives it."""

    sender: WorkerId
    record: Mapping[str, Any]


class NoteUpdate(NamedTuple):
    """The note of a member; see `Transport.post_note`. Of several, the one with the highest edition is valid."""

    member: WorkerId
    edition: int
    text: str


def words_for(rank: int, words: ControlBlock, mailboxes: MailboxLayout) -> dict[int, int]:
    """The control words that concern the member on `rank`: header, announcements to it and acknowledgements.

    They are read in ascending order: a word that selects others comes before them, and what it selects does not change
    until the other member has answered.
    """
    first = mailboxes.of(rank, 0)
    parts = (
        (0, control_block.HEADER),
        (control_block.announcement(first), mailboxes.blocks * control_block.ANNOUNCEMENT_SIZE),
        (control_block.acknowledgement(mailboxes.total, first), mailboxes.blocks * control_block.ACKNOWLEDGEMENT_SIZE),
    )
    return {index: words[index] for start, length in parts for index in range(start, start + length)}


class Codec:
    """Encodes and decodes the messages of one job.

    Args:
        key: of the job, see `gosgd.gossip.communication.store.signed_records`.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self.tag = sign(key, "tag", None)[:_TAG_BYTES]

    def encode_address(self, address: MemberAddress) -> bytes:
        """A signed address: it decides where the receiver reads."""
        return self.tag + _ADDRESS + sign(self._key, "address", address.to_record())

    def encode_history(self, update: HistoryUpdate) -> bytes:
        """A signed history: it decides when the job ends, and which members are still a part of it."""
        return self.tag + _HISTORY + sign(self._key, "history", update)

    def encode_note(self, update: NoteUpdate) -> bytes:
        """A signed note: it decides with whom the receiver forms a process group."""
        return self.tag + _NOTE + sign(self._key, "note", update)

    def encode_update(self, update: StateUpdate) -> bytes:
        """A state update."""
        member, *flags, words = update
        numbers = struct.pack(f"<{2 * len(words)}Q", *words, *words.values())
        return self.tag + _UPDATE + _HEADER.pack(*member, *flags, len(words)) + zlib.compress(numbers, 1)

    def decode(self, message: bytes) -> MemberAddress | HistoryUpdate | NoteUpdate | StateUpdate:
        """The address, the history, the note or the update in a message.

        Raises:
            ValueError: it is not a message of this job.
        """
        tag, kind, content = message[:_TAG_BYTES], message[_TAG_BYTES : _TAG_BYTES + 1], message[_TAG_BYTES + 1 :]
        if tag == self.tag and kind == _ADDRESS:
            return MemberAddress.from_record(verify(self._key, "address", content))
        if tag == self.tag and kind == _HISTORY:
            sender, record = verify(self._key, "history", content)
            return HistoryUpdate(WorkerId(*sender), record)
        if tag == self.tag and kind == _NOTE:
            member, edition, text = verify(self._key, "note", content)
            return NoteUpdate(WorkerId(*member), edition, text)
        if tag != self.tag or kind != _UPDATE:
            raise ValueError("got a message of another job")
        try:
            rank, generation, serial, confirmed, ended, complete, count = _HEADER.unpack_from(content)
            size = struct.calcsize(f"<{2 * min(count, _MAX_WORDS)}Q")
            numbers = struct.unpack(f"<{2 * count}Q", zlib.decompressobj().decompress(content[_HEADER.size :], size))
        except (struct.error, zlib.error) as error:
            raise ValueError(f"cannot decode a status message from a worker on another host: {error}") from None
        words = dict(zip(numbers[:count], numbers[count:], strict=True))
        return StateUpdate(WorkerId(rank, generation), serial, confirmed, ended, complete, words)
