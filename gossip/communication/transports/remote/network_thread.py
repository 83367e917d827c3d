"""Background thread that replicates worker status and transfers weights between hosts.

The training thread only accesses local memory, as on a single host, and never blocks on the network. This thread sends
status changes to remote peers and downloads their messages. The training thread sees a message only after its weights
have arrived.
"""

import contextlib
import logging
import random
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from operator import itemgetter

import numpy as np
import torch
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import MailboxReader
from gosgd.gossip.communication.membership.member import FinalModel, State, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.base import MAX_EAGER_BYTES
from gosgd.gossip.communication.transports.remote.connection import Connection
from gosgd.gossip.communication.transports.remote.local_host import LocalHost
from gosgd.gossip.communication.transports.remote.nixl import LinkError
from gosgd.gossip.communication.transports.remote.remote_member import RemotePeer
from gosgd.gossip.communication.transports.remote.state_updates import (
    Codec,
    EagerWeights,
    HistoryUpdate,
    NoteUpdate,
    StateUpdate,
    WorkerAddress,
    control_words_for_peer,
)
from gosgd.gossip.communication.transports.remote.weight_fetcher import WeightFetcher

_log = logging.getLogger("gosgd")

ABSENCE_TIMEOUT_S = 15.0
"""Workers stop waiting for a peer, for example during shutdown, once it has been silent for this long."""
SILENCE_S = 5.0
"""A peer that has been silent for this long is marked as unreachable."""
_FIRST_RESPONSE_TIMEOUT_S = 15.0
"""A warning is logged if a new peer has not responded within this time."""
_RECONNECT_TIMEOUT_S, _RECONNECT_FRACTION = 15.0, 0.25
"""A silent connection is reopened after max(timeout, fraction * time since the peer's last message). With this backoff,
a peer that is suspended for a day causes about a hundred reconnects instead of ten thousand."""
_IDLE_UPDATE_INTERVAL_S, _TRAINING_UPDATE_INTERVAL_S = 1.0, 0.25
"""Interval between periodic status updates to a peer, when idle and during training."""
_INTERVAL_PER_PEER_S = 0.002
"""The status update interval grows by this much per peer, which bounds the overhead in large jobs."""
_MIN_POLL_S, _MAX_POLL_S, _IDLE_FRACTION = 0.002, 0.01, 1 / 8
"""The polling interval is this fraction of the time since the last message, clamped to this minimum and maximum."""
_BYTES_PER_POLL = 32 << 10
"""Target bytes received per poll. Each poll interrupts the training thread, so slow links are polled less often."""
_URGENT_FIELDS = (
    control_block.STATE,
    control_block.STOP_REASON,
    control_block.PUBLISH_COUNT,
    control_block.FINAL_MODEL,
    control_block.BOOTSTRAP_PEER,
    control_block.WANTS_SNAPSHOTS,
    control_block.CHAIN_ID,
    control_block.IN_FINAL_AVERAGE,
)
"""Status fields whose changes are sent to peers immediately instead of with the next periodic update."""
_ERROR_BACKOFF_S = 1.0
_EXIT_CHECK_INTERVAL_S = 0.25
_HISTORY_INTERVAL_S = 1.0
"""Interval at which the step counts of all workers are saved and sent to a random peer."""
_FINAL_ACK_TIMEOUT_S = 1.0
_MAX_AUDITORS = 8
"""An exiting worker sends all its counters only to this many peers, which check that push-sum weight is conserved."""
_FINAL_SERIAL = 1 << 63  # sequence number of a worker's final update, which supersedes all others


def polling_interval_s(quiet_s: float, throughput: float | None) -> float:
    """Return the sleep time between polls, given the link's idle time and recent throughput in bytes per second."""
    min_interval_s = _MIN_POLL_S if throughput is None else max(_MIN_POLL_S, _BYTES_PER_POLL / throughput)
    return min(_MAX_POLL_S, max(min_interval_s, quiet_s * _IDLE_FRACTION))


@cache
def _urgent_fields_getter(rank: int, mailboxes: MailboxLayout) -> Callable[[ControlBlock], tuple[int, ...]]:
    """Return a getter for the fields whose changes are sent to `rank` immediately. Cached, as every poll needs it."""
    peer_mailboxes = [mailboxes.of(rank, block) for block in range(mailboxes.blocks)]
    acknowledgements = [control_block.acknowledgement_index(mailboxes.total, mailbox) for mailbox in peer_mailboxes]
    getter: Callable[[ControlBlock], tuple[int, ...]] = itemgetter(*_URGENT_FIELDS, *acknowledgements)
    return getter


class NetworkThread(threading.Thread):
    """Exchanges status updates and weights with remote workers.

    Args:
        fetcher: downloads weights. Once this thread has started, no other thread may use the fetcher's NIXL agent.
        address: returns this worker's current address, as the same object until it changes.
        on_poll: called with the current time on every iteration, after incoming messages have been applied.
        own_slot: returns this worker's message buffer for a slot descriptor. Without it, nothing is sent eagerly.

    Attributes:
        members: the remote workers. Only the most recent exited workers of each rank are kept.
        generations: for each rank, 1 + the highest restart count seen in a status update.
        note: the latest text passed to `Transport.post_note`, which this thread sends to all peers.
    """

    def __init__(
        self,
        codec: Codec,
        fetcher: WeightFetcher,
        address: Callable[[], WorkerAddress],
        host: LocalHost,
        on_poll: Callable[[float], None],
        own_slot: Callable[[int], Tensor] | None = None,
    ) -> None:
        super().__init__(name="gosgd-network", daemon=True)
        self._codec = codec
        self._fetcher = fetcher
        self._current_address = address
        self._host = host
        self._on_poll = on_poll
        self._own_slot = own_slot
        self._history = host.history
        self._worker_id = fetcher.me
        self._agent = fetcher.agent
        self._control_block = fetcher.words
        self._mailboxes = fetcher.mailboxes
        self.members: dict[WorkerId, RemotePeer] = {}
        self.generations = [0] * self._mailboxes.capacity
        self.note = NoteUpdate(self._worker_id, 0, "")
        self._new_addresses: list[WorkerAddress] = []
        self._stop_event = threading.Event()
        self._has_warned = False
        self._address: WorkerAddress | None = None
        self._unversioned_address: WorkerAddress | None = None
        self._serial = 0
        self._reported_exits: dict[WorkerId, ControlBlock] = {}
        self._replaced_connections: dict[WorkerId, tuple[Connection, float]] = {}
        self._last_message_at = 0.0
        self._exits_checked_at = 0.0
        self._history_shared_at = 0.0

    # ---- called by other threads

    def add_member(self, address: WorkerAddress) -> None:
        self._new_addresses.append(address)

    def stop(self) -> None:
        """Send this worker's final state to its peers, and stop the thread."""
        self._stop_event.set()
        self.join(10.0)

    # ---- main loop

    def run(self) -> None:
        self._agent.bind_thread()
        interval_s, last_error = 0.0, ""
        while not self._stop_event.wait(interval_s):
            try:
                is_transferring = self._exchange(time.monotonic())
            except Exception as error:
                interval_s = _ERROR_BACKOFF_S
                if repr(error) != last_error:
                    last_error = repr(error)
                    _log.exception("worker %d: exchange with other hosts failed; retrying", self._worker_id.rank)
            else:
                idle_s = 0.0 if is_transferring else time.monotonic() - self._last_message_at
                interval_s = polling_interval_s(idle_s, self._fetcher.throughput)
        try:
            self._send_final_state()
            self._host.save_history()
        except Exception:
            _log.exception("worker %d: its last state did not reach the other hosts", self._worker_id.rank)
        for remote in self.members.values():
            remote.connection.close()  # NIXL may crash if a transfer handle is left to the garbage collector
        self._agent.close()

    def _exchange(self, now: float) -> bool:
        """Poll and update every remote peer once. Returns whether a weight transfer may be in progress."""
        while self._new_addresses:
            self._add_or_update_peer(self._new_addresses.pop())
        self._receive(now)
        self._on_poll(now)
        if now - self._exits_checked_at > _EXIT_CHECK_INTERVAL_S:
            self._exits_checked_at = now
            self._report_exited_workers()
            self._drop_exited_peers(now)
        if now - self._history_shared_at > _HISTORY_INTERVAL_S:
            self._history_shared_at = now
            self._share_history()
        address = self._current_address()
        if address is not self._unversioned_address:
            self._unversioned_address = address
            self._address = replace(address, edition=self._address.edition + 1 if self._address else 1)
        is_transferring = False
        for remote in list(self.members.values()):
            if remote.ended:
                remote.connection.close_when_idle(now)
                continue
            try:
                if self._ensure_connected(remote, now):
                    self._send_update_if_due(remote, now)
                if remote.reachable:
                    is_transferring |= self._fetcher.fetch(remote) or remote.has_unread
                    is_transferring |= bool(address.offers) and remote.status.state != State.ACTIVE
            except LinkError as error:
                self._disconnect(remote, now, str(error))
        return is_transferring

    def _ensure_connected(self, remote: RemotePeer, now: float) -> bool:
        """Reconnect if necessary, mark a silent peer as unreachable, and return whether the connection is open.

        Raises:
            LinkError: the connection has failed or has been silent for too long.
        """
        connection = remote.connection
        if not connection.is_usable:
            remote.answer = True
            return remote.address is not None and connection.open(remote.address.metadata, now)
        silent_s = now - max(remote.heard_at, connection.changed_at)
        silence_limit_s = max(SILENCE_S, 4 * _INTERVAL_PER_PEER_S * len(self.members))
        if silent_s > silence_limit_s:
            self._mark_unreachable(remote, f"silent for {silent_s:.0f} s")
        timeout_s = _RECONNECT_TIMEOUT_S if remote.heard_at > connection.changed_at else silence_limit_s
        if silent_s > max(timeout_s, _RECONNECT_FRACTION * (now - remote.heard_at)) and not connection.is_reading:
            raise LinkError(f"silent for {silent_s:.0f} s")
        return True

    def _mark_unreachable(self, remote: RemotePeer, reason: str) -> None:
        if remote.reachable:
            _log.warning("worker %d: worker %d is unreachable: %s", self._worker_id.rank, remote.member.rank, reason)
        elif not (remote.serial or self._has_warned) and self._first_response_overdue(remote):
            self._has_warned = True
            _log.warning(
                "worker %d: worker %d has started on another host, but does not answer: %s; set UCX_NET_DEVICES to a"
                " network interface that connects both hosts, and open the ports of UCX_TCP_PORT_RANGE in the"
                " firewall",
                self._worker_id.rank,
                remote.member.rank,
                reason,
            )
        remote.reachable = False

    def _first_response_overdue(self, remote: RemotePeer) -> bool:
        """Return whether a new peer's first reply is overdue. Peers that take no steps may be dead and are ignored."""
        steps = self._history.worker_steps(remote.member)
        if remote.steps_at_discovery is None:
            remote.steps_at_discovery = steps
        seems_alive = steps is None or steps != remote.steps_at_discovery
        return seems_alive and time.monotonic() - remote.heard_at > _FIRST_RESPONSE_TIMEOUT_S

    def _disconnect(self, remote: RemotePeer, now: float, reason: str) -> None:
        self._mark_unreachable(remote, reason)
        remote.connection.mark_failed(now, silent_s=now - remote.heard_at)

    # ---- exited workers

    def _drop_exited_peers(self, now: float) -> None:
        """Disconnect from exited workers, and forget them once the training thread no longer needs them."""
        for worker_id, remote in [*self.members.items()]:
            was_replaced = self.generations[worker_id.rank] > worker_id.generation + 1
            # Keep a reachable peer connected, because its final acknowledgements may still arrive.
            if not remote.ended and self._history.has_ended(worker_id) and (was_replaced or not remote.reachable):
                remote.ended = True
                remote.connection.mark_failed(now)
            if remote.ended and (remote.forgotten or not remote.serial) and not remote.connection.name:
                del self.members[worker_id]
        for worker_id, (connection, opened_at) in [*self._replaced_connections.items()]:
            if now - opened_at > SILENCE_S:
                connection.close()
                del self._replaced_connections[worker_id]

    def _notify_replaced_worker(self, address: WorkerAddress, now: float) -> None:
        """Tell a worker that its rank was reassigned, so that it exits and its host can rejoin the job."""
        remote = self.members.get(address.member)
        if address.member in self._replaced_connections or (remote is not None and remote.connection.name):
            return  # safe to skip for now, because the peer resends its address until it gets a response
        connection = Connection(self._agent)
        self._replaced_connections[address.member] = connection, now
        with contextlib.suppress(LinkError):
            connection.open(address.metadata, now)
            connection.send(self._history_message())

    # ---- job history

    def _history_message(self) -> bytes:
        return self._codec.encode_history(HistoryUpdate(self._worker_id, self._history.to_record()))

    def _share_history(self) -> None:
        """Save all workers' step counts and send them to a random peer. Peers also receive them when they connect."""
        self._host.save_history()
        if peers := self._reachable_peers():
            self._try_to_send(random.choice(peers), self._history_message())

    # ---- incoming messages

    def _receive(self, now: float) -> None:
        for message in self._agent.messages():
            self._last_message_at = now
            try:
                content = self._codec.decode(message)
            except ValueError as error:
                _log.debug("worker %d: a message is ignored: %s", self._worker_id.rank, error)
                continue
            remote = None
            if isinstance(content, StateUpdate):
                remote = self._apply_update(content, now)
            elif isinstance(content, EagerWeights):
                if (remote := self.members.get(content.member)) is not None:
                    remote.eager_weights[content.block] = content
            elif isinstance(content, HistoryUpdate):
                if not self._history.has_ended(content.sender):  # ignore replaced workers, whose steps no longer count
                    self._history.merge(content.record)
            elif isinstance(content, NoteUpdate):
                remote = self.members.get(content.member)
                if remote is not None and content.edition > remote.note_version:
                    remote.note, remote.note_version = content.text, content.edition
                    if content.totals:
                        self._host.save_totals(content.member.rank, content.totals)
            elif self._history.has_ended(content.member):
                self._notify_replaced_worker(content, now)
            else:
                remote = self._add_or_update_peer(content)
            if remote is not None:
                remote.heard_at = now
                remote.connection.retry_soon()

    def _add_or_update_peer(self, address: WorkerAddress) -> RemotePeer | None:
        if address.member.rank == self._worker_id.rank or self._history.has_ended(address.member):
            return None
        remote = self.members.get(address.member)
        if remote is None:
            remote = self.members[address.member] = RemotePeer(address.member, Connection(self._agent), address)
            self._host.save_address(address)
        if remote.address is not None and address.edition > remote.address.edition:
            metadata_changed = address.metadata != remote.address.metadata
            remote.address = address
            if metadata_changed and remote.connection.is_usable:
                try:
                    self._agent.connect(address.metadata)  # refreshes the peer's registered memory regions
                except LinkError as error:
                    self._disconnect(remote, time.monotonic(), str(error))
        return remote

    def _apply_update(self, update: StateUpdate, now: float) -> RemotePeer | None:
        remote = self.members.get(update.member)
        if update.member == self._worker_id or not (update.ended or (remote is not None and not remote.ended)):
            return None
        if remote is None:
            remote = RemotePeer(update.member, Connection(self._agent), ended=True)
        if not remote.apply(update, self._worker_id, self._mailboxes):
            return None
        remote.clock.observe(update.sent_at, update.clock_offset_s, time.monotonic())
        self.members[update.member] = remote
        remote.has_unread = remote.has_unread and bool(self._unread_blocks(remote))
        self._history.record(update.member, remote.status, update.ended)
        rank, generation = update.member
        self.generations[rank] = max(self.generations[rank], generation + 1)
        remote.answer |= remote.acknowledgements_known  # reply now: an exiting peer waits for a receipt
        if remote.ended:
            self._try_to_send(remote, self._codec.encode_update(self._build_update(remote)))
            remote.connection.mark_failed(now)
        elif remote.connection.is_usable and not remote.reachable:
            remote.reachable = remote.answer = True
            _log.info("worker %d: worker %d is reachable", self._worker_id.rank, rank)
        return remote

    # ---- outgoing messages

    def _send_update_if_due(self, remote: RemotePeer, now: float) -> None:
        """Send this worker's state to a peer periodically, and immediately after changes such as a new message.

        Raises:
            LinkError: the connection has failed.
        """
        assert self._address is not None
        control_words = self._control_block
        urgent_values = (
            *_urgent_fields_getter(remote.member.rank, self._mailboxes)(control_words),
            self._address.edition,
        )
        interval_s = max(_IDLE_UPDATE_INTERVAL_S, _INTERVAL_PER_PEER_S * len(self.members))
        if remote.reachable and WorkerStatus(control_words).state in (State.JOINING, State.ACTIVE, State.LEAVING):
            interval_s = max(_TRAINING_UPDATE_INTERVAL_S, interval_s / 4)
        note = self.note
        needs_update = remote.answer or note.edition != remote.sent_note_version
        has_news = self._release_messages(remote, now) or urgent_values != remote.last_sent
        if needs_update or has_news or now > remote.updated_at + interval_s:
            if not remote.reachable or urgent_values[-1:] != remote.last_sent[-1:]:
                remote.connection.send(self._codec.encode_address(self._address))
                for worker_id, final_words in self._reported_exits.items():
                    self._send(remote, self._final_update(remote, worker_id, final_words, complete=False))
                remote.connection.send(self._history_message())
            if note.edition and (needs_update or not remote.reachable):
                remote.connection.send(self._codec.encode_note(note))
                remote.sent_note_version = note.edition
            remote.last_sent, remote.answer, remote.updated_at = urgent_values, False, now
            self._send(remote, self._build_update(remote))

    def _release_messages(self, remote: RemotePeer, now: float) -> bool:
        """Add the messages that are due to `remote.departed`, and send small ones. Return whether there were any."""
        announced = self._announcements(remote)
        if announced == [*remote.departed.values()]:  # as in almost every poll
            return False
        rank, outbox = remote.member.rank, MailboxReader(self._control_block, self._mailboxes)
        has_released = False
        for block, word in enumerate(announced):
            if word == remote.departed.setdefault(block, 0) or (departure := outbox.departure(rank, block)) > now:
                continue
            remote.departed[block], has_released = word, True
            sequence = control_block.unpack_sequence(word)
            descriptor = outbox.details(rank, block, sequence).slot_descriptor
            is_unread = word == control_block.pack_sequence(sequence, remote.member.generation)
            if departure and is_unread and self._own_slot is not None and not descriptor & control_block.ON_GPU:
                slot = self._own_slot(descriptor)
                if slot.nbytes <= MAX_EAGER_BYTES:
                    weights = EagerWeights(self._worker_id, block, sequence, slot.view(torch.uint8).numpy().tobytes())
                    remote.connection.send(self._codec.encode_weights(weights))
        return has_released

    def _announcements(self, remote: RemotePeer) -> list[int]:
        """Return this worker's latest announcement to a peer, for each block."""
        assert isinstance(self._control_block, memoryview)
        start = control_block.announcement_index(self._mailboxes.of(remote.member.rank, 0))
        return self._control_block[start :: control_block.ANNOUNCEMENT_SIZE][: self._mailboxes.blocks].tolist()

    def _unread_blocks(self, remote: RemotePeer) -> list[int]:
        return remote.unread_blocks(self._worker_id, self._control_block, self._mailboxes)

    def _build_update(self, remote: RemotePeer) -> StateUpdate:
        self._serial += 1
        unread_blocks = self._unread_blocks(remote)
        announced = self._announcements(remote)  # only now, because the training thread may announce in between
        unread_blocks = [block for block in unread_blocks if announced[block] == remote.departed.get(block)]
        remote.has_unread = bool(unread_blocks)
        control_words = control_words_for_peer(remote.member.rank, self._control_block, self._mailboxes, unread_blocks)
        # Before exiting, send all counters, because peers need them to check that the push-sum weight is conserved.
        has_left = control_words[control_block.STATE] == State.GONE
        has_final_model = control_words[control_block.FINAL_MODEL] == FinalModel.HELD
        complete = has_final_model or (has_left and remote in self._auditors())
        changed_words = remote.unconfirmed(control_words, self._serial)
        payload = self._nonzero_words(self._control_block) | control_words if complete else changed_words
        times = time.monotonic(), remote.clock.offset_s
        return StateUpdate(self._worker_id, self._serial, remote.serial, False, complete, payload, *times)

    def _nonzero_words(self, control_words: ControlBlock) -> dict[int, int]:
        """Return {index: value} for the nonzero entries, which keeps messages small when many ranks are unused."""
        assert isinstance(control_words, memoryview)
        return {
            int(index): control_words[index] for index in np.flatnonzero(np.frombuffer(control_words, dtype=np.uint64))
        }

    def _auditors(self) -> list[RemotePeer]:
        """Return the peers that may report the final model: the lowest ranks, and those that will download it."""
        peers = sorted(self._reachable_peers(), key=lambda remote: remote.member)
        return [remote for index, remote in enumerate(peers) if index < _MAX_AUDITORS or remote.status.final_model]

    def _final_update(
        self, remote: RemotePeer, worker_id: WorkerId, control_words: ControlBlock, complete: bool
    ) -> StateUpdate:
        payload = control_words_for_peer(remote.member.rank, control_words, self._mailboxes)
        if complete:
            payload = self._nonzero_words(control_words) | payload
        return StateUpdate(worker_id, _FINAL_SERIAL, 0, True, complete, payload)

    def _send(self, remote: RemotePeer, update: StateUpdate) -> None:
        remote.connection.send(self._codec.encode_update(update))

    def _try_to_send(self, remote: RemotePeer, message: bytes) -> None:
        try:
            if remote.connection.is_usable:
                remote.connection.send(message)
        except LinkError as error:
            self._disconnect(remote, time.monotonic(), str(error))

    def _reachable_peers(self) -> list[RemotePeer]:
        """Return the peers that can receive messages. `reachable` alone is not enough, as it stays set after exit."""
        return [remote for remote in [*self.members.values()] if remote.reachable and not remote.ended]

    def _broadcast_final_state(self, worker_id: WorkerId, control_words: ControlBlock) -> None:
        """Tell all peers that a local worker has exited. The lowest ranks also get all of its message counters."""
        auditors = self._auditors()
        for remote in self._reachable_peers():
            update = self._final_update(remote, worker_id, control_words, complete=remote in auditors)
            self._try_to_send(remote, self._codec.encode_update(update))

    def _report_exited_workers(self) -> None:
        exited_workers = self._host.ended()
        for worker_id, control_words in exited_workers.items():
            if worker_id not in self._reported_exits:
                self._broadcast_final_state(worker_id, control_words)
        self._reported_exits = exited_workers

    def _send_final_state(self) -> None:
        """Send this worker's final state, and wait briefly for the peers to confirm it."""
        sent_serials = {}
        for remote in self._reachable_peers():
            if self.note.edition != remote.sent_note_version:
                self._try_to_send(remote, self._codec.encode_note(self.note))
            update = self._build_update(remote)
            self._try_to_send(remote, self._codec.encode_update(update))
            sent_serials[remote] = update.serial
        self._broadcast_final_state(self._worker_id, self._control_block)
        deadline = time.monotonic() + _FINAL_ACK_TIMEOUT_S
        while time.monotonic() < deadline and any(
            remote.reachable and remote.confirmed < serial for remote, serial in sent_serials.items()
        ):
            self._receive(time.monotonic())
            time.sleep(_MIN_POLL_S)
