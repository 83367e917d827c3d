"""The weights in GoSGD's messages: copies a block into a message buffer, and averages a received one into the model."""

from collections.abc import Callable
from functools import partial

from torch import Event, Tensor

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.queue.copying import WeightCopier
from gosgd.gossip.communication.queue.message import MessageId, Payload
from gosgd.gossip.methods.asynchronous_rule import AsynchronousRule
from gosgd.gossip.methods.base import Exchange
from gosgd.gossip.methods.gosgd.compression_monitors import create_monitor
from gosgd.gossip.methods.gosgd.load_filter import LoadFilter
from gosgd.gossip.methods.gosgd.push_policy import ByteBudget
from gosgd.gossip.runtime.trace import message_name
from gosgd.gossip.weights.divergence import AsyncRms, DivergenceMonitor


class WeightPayload(Payload):
    """Connects a message queue to the flat weights of an exchange.

    Args:
        divergence: keeps diverged weights from being sent.
        budget: is charged for messages that are larger than usual.
        settle_loads: brings `load_filter` up to date, since a merge can come between a load and the end of its step.

    Attributes:
        rule: if set, an update rule that may replace the weighted mean.
    """

    def __init__(
        self,
        exchange: Exchange,
        divergence: DivergenceMonitor,
        budget: ByteBudget,
        load_filter: LoadFilter,
        settle_loads: Callable[[], None],
    ) -> None:
        flat, transport = exchange.flat, exchange.transport
        self._exchange, self._transport, self._me = exchange, transport, transport.me
        self._divergence = divergence
        self._budget = budget
        self._settle_loads = settle_loads
        self._spans = [transport.spec.part(block) for block in range(transport.blocks)]
        self._newest_copies: dict[int, tuple[AsyncRms, int]] = {}  # the magnitude and the bytes, by block
        self._unapproved_copies: dict[MessageId, tuple[AsyncRms, int]] = {}
        self.load_filter = load_filter
        self.copier = WeightCopier(
            flat, exchange.seed, parts=self._spans, worker=self._me, wire_format=transport.spec.wire_format
        )
        self.needs_own_weights = self.copier.codec is not None and self.copier.codec.needs_own_weights
        self.monitor = create_monitor(self.copier.codec, transport)
        self.rule: AsynchronousRule | None = None
        self.sent_bytes = 0
        self.merged_bytes = 0

    def begin_batch(self) -> None:
        if self.copier.codec is not None:
            self.copier.codec.begin_writes()

    def write(self, slot: Tensor | None, message_id: MessageId) -> Event | None:
        block, event = message_id.block, None
        self.load_filter.tag(message_id)
        self.monitor.before_write(block, message_id.receiver)
        if slot is not None:
            event = self.copier.write(slot, block)
            self._transport.clock.write_message(1 / len(self._spans))
            self._newest_copies[block] = self.copier.magnitudes[block], slot.nbytes
        self._unapproved_copies[message_id] = self._newest_copies[block]
        if self._exchange.tracer.on:
            self._trace("push", message_id)
        return event

    def approve(self, message_id: MessageId) -> bool:
        transport = self._transport
        magnitude, nbytes = self._unapproved_copies.pop(message_id)
        # Never block a leaving worker's messages: `leave` has already checked its weights for divergence.
        if transport.status.state != State.LEAVING and not self._divergence.is_within_limit(magnitude):
            return False
        self.sent_bytes += nbytes
        transport.clock.recorder.send(message_id.receiver.rank, nbytes, (transport, message_id))
        if self.needs_own_weights and transport.status_of(message_id.receiver).state == State.ACTIVE:
            # The receiver may have asked for an exact block.
            assert transport.spec.wire_format is not None
            self._budget.spend_bytes(nbytes - transport.spec.wire_format.nbytes(message_id.block))
        return True

    def merge(self, slot: Tensor, weight: float, step: int, message_id: MessageId) -> Event | None:
        exchange, flat, status = self._exchange, self._exchange.flat, self._transport.status
        sender, block = message_id.sender, message_id.block
        staleness = max(0, self._transport.status_of(sender).step - step)
        self._settle_loads()
        kept_parts = self.load_filter.parts_to_keep(message_id, exchange.steps)
        if sender != self._me:  # not a message that was taken back
            self.merged_bytes += slot.nbytes
        self._transport.clock.merge_message(1 / len(self._spans))
        self.copier.record_staleness(staleness)
        is_plain = not kept_parts and self.rule is None and status.state == State.ACTIVE
        if is_plain and self.copier.merge_later(slot, weight, exchange.steps, block):
            self.monitor.before_merge(block)
            return None
        self.finish_merges()
        kept = [(part, flat.vector[part].clone()) for part in kept_parts]
        self.monitor.before_merge(block)
        if self.rule is not None and self.rule.runner.overrides("merge") and self._is_regular_push(sender):
            load_message = partial(self.copier.merge, slot, weight, exchange.steps, overwrite=True)
            event = self.rule.prepare().merge(load_message, sender.rank, staleness, weight)
        else:
            event = self.copier.merge(slot, weight, exchange.steps, block)
        for part, values in kept:
            flat.vector[part] = values
        self.monitor.after_merge(block, weight, is_exact=slot.dtype == flat.vector.dtype)
        if status.is_missing_block(block):
            self.monitor.weights_replaced(block)
        flat.write_back(self._spans[block])
        if exchange.tracer.on:
            self._trace("merge", message_id, weight=weight)
        if status.state == State.JOINING and not status.process_steps:
            exchange.steps = step
        return event

    def finish_merges(self) -> None:
        if self.copier.codec is None:
            return
        merged_blocks = set()
        for block, weight in self.copier.codec.finish_merges():
            self.monitor.after_merge(block, weight, is_exact=False)
            merged_blocks.add(block)
        for block in merged_blocks:
            self._exchange.flat.write_back(self._spans[block])

    def _is_regular_push(self, sender: WorkerId) -> bool:
        """Return whether a message is ordinary gossip, not sent for a join or exit, or returned undelivered."""
        transport = self._transport
        both_stay = transport.status.state == State.ACTIVE and transport.status_of(sender).state < State.LEAVING
        return both_stay and sender != self._me

    def _trace(self, action: str, message_id: MessageId, **fields: float) -> None:
        span = self._spans[message_id.block]
        self._exchange.flat.write_back()
        self._exchange.tracer.move(action, message=message_name(message_id), part=[span.start, span.stop], **fields)
