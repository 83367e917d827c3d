"""Keeps gossip from averaging weights that the script has loaded, as in a roll-back, with weights from before.

Each message is tagged with its sender's number of loads. If the receiver's differs, it takes the message's mass but
keeps its own values of the loaded tensors. Once all workers have loaded, no mass has the earlier values.
"""

from collections.abc import Callable, Sequence

from gosgd.gossip.communication.membership.mailboxes import MailboxReader, MailboxWriter
from gosgd.gossip.communication.queue.message import MessageId
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.runtime.load_count import LoadCount

_MAX_UNMATCHED_LOADS = 3
"""If a script loads so often that a peer's messages never match, as Lookahead may, the two would train apart."""


class LoadFilter:
    """Tags outgoing messages, and says which parts of an incoming one must not be merged."""

    def __init__(self, transport: Transport, warn: Callable[[str], None]) -> None:
        self._transport, self._warn = transport, warn
        self._layout = transport.mailbox_layout
        self._writer = MailboxWriter(transport.words, self._layout)
        self.count = LoadCount(warn)
        self._newest_loads: dict[tuple[int, int], int] = {}  # the number of the load, by part of the flat vector
        self._unmatched_since: dict[int, int] = {}  # by rank: the number of loads at its first unmatched message

    def add(self, spans: Sequence[slice], step: int) -> None:
        self.count.add(spans, step)
        self._newest_loads |= {(span.start, span.stop): self.count.tag.number for span in spans}

    def tag(self, message: MessageId) -> None:
        self._writer.set_load_tag(message.receiver.rank, message.block, self.count.tag)

    def parts_to_keep(self, message: MessageId, step: int) -> list[slice]:
        """Return the parts of the flat vector that the merge of this message must leave as they are."""
        transport, sender = self._transport, message.sender
        tag = MailboxReader(transport.open(sender), self._layout).load_tag(message.receiver.rank, message.block)
        if transport.status.is_missing_block(message.block):
            self.count.tag, self._newest_loads = tag, {(tag.start, tag.stop): tag.number}
        self.count.observe(tag, step)
        if transport.status.finished:  # no load will follow
            self.count.skip_missed_loads()
        own_number = self.count.tag.number
        if tag.number == own_number:
            self._unmatched_since.pop(sender.rank, None)
            return []
        loads = max(tag.number, own_number)
        if loads - self._unmatched_since.setdefault(sender.rank, loads) >= _MAX_UNMATCHED_LOADS:
            self._warn("weights are loaded more often than messages can follow")
            return []
        if tag.number > own_number:  # otherwise, a load on a single worker would take over the whole job
            parts = [(tag.start, tag.stop)]
        else:
            parts = [part for part, number in self._newest_loads.items() if number > tag.number]
        block = transport.spec.part(message.block)
        return [slice(max(start, block.start), min(stop, block.stop)) for start, stop in parts]
