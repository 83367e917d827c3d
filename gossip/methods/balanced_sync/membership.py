"""Elastic membership for one worker: forming a process group, re-forming it after a failure, and leaving the job.

membership.appear(has_state=True)
while training:
    try:
        group = membership.group or membership.form_group(interrupted)
        ...  # in a new group, sync all workers' state and then call `membership.confirm()`
        group.sum(tensor)
    except GroupBrokenError as error:
        membership.abort_group(str(error))
membership.leave(...)
"""

import base64
import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping

import torch

from gosgd.gossip.communication.membership.failure_detector import FailureDetector, Liveness
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import JobPhase, WorkerId
from gosgd.gossip.communication.queue.first_weights import JobOverError
from gosgd.gossip.communication.store.rendezvous import RENDEZVOUS_TIMEOUT_S
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.join_policy import JoinPolicy
from gosgd.gossip.communication.transports.remote.host_joining import MultiHostJoinPolicy
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout
from gosgd.gossip.methods.balanced_sync.group import ConnectError, GroupBrokenError, QuorumGroup
from gosgd.gossip.methods.balanced_sync.quorum import Departure, Quorum, QuorumEntry, QuorumProtocol, QuorumState
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.startup import check_models
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_FAST_POLL_S, _IDLE_POLL_S = 0.001, 0.01
"""Polling intervals for the first second of a wait and for the rest of it."""
_WARN_AFTER_S = 10.0
_STOP_GRACE_S = 1.0
"""During a graceful shutdown, a worker waits this long for a process group in which to finish its step."""
_NO_WEIGHTS_TIMEOUT_S = 20.0
_MAX_FAILED_CONNECTIONS = 3
"""Failed connections before a new worker exits. Workers already training get twice as many, so they outlast it."""
_HEARTBEAT_INTERVAL_S = 0.2
_MAX_CHECK_GAP_S = 0.5
"""Cap on the time that one check adds to a peer's silence, so that a pause of this process does not time peers out."""


class StoppedError(RuntimeError):
    """A worker was asked to stop while waiting for a process group, and did not complete its step."""


class _TransportHeartbeats:
    """Gives the failure detector access to each worker's heartbeat counter, and to whether its process has exited."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def advance_heartbeat(self) -> None:
        self._transport.status.advance_heartbeat()

    def read_heartbeat(self, worker_id: WorkerId) -> int:
        return self._transport.status_of(worker_id).beat

    def has_ended(self, worker_id: WorkerId) -> bool:
        return self._transport.has_ended(worker_id)

    def is_local(self, worker_id: WorkerId) -> bool:
        return self._transport.is_local(worker_id)


class _TransportQuorumPeers:
    """Lets `QuorumProtocol` exchange membership proposals with the other workers, and check which are alive."""

    def __init__(self, transport: Transport, detector: FailureDetector[WorkerId]) -> None:
        self._transport = transport
        self._parsed_states: dict[int, tuple[str, QuorumState]] = {}
        self._detector = detector

    def liveness(self, seat: QuorumEntry) -> Liveness:
        transport, worker_id = self._transport, seat.member
        liveness = self._detector.liveness(worker_id, seat.address)
        if liveness is not Liveness.ENDED and transport.is_local(worker_id) and not transport.reachable(worker_id):
            return Liveness.UNREACHABLE  # on the same host, this happens only in a simulated network partition
        return liveness

    def post(self, note: QuorumState) -> None:
        self._transport.post_note(note.model_dump_json())

    def notes(self) -> dict[WorkerId, QuorumState]:
        for worker_id in self._transport.members():
            state_json = "" if worker_id == self._transport.me else self._transport.note_of(worker_id)
            if state_json and (
                worker_id.rank not in self._parsed_states or self._parsed_states[worker_id.rank][0] != state_json
            ):
                self._parsed_states[worker_id.rank] = state_json, QuorumState.model_validate_json(state_json)
        return {
            state.seat.member: state
            for _, state in self._parsed_states.values()
            if state.seat.member != self._transport.me
        }


class Membership:
    """Forms and re-forms one worker's process group as peers join and fail.

    Args:
        device: the device of the tensors to be communicated.
        silence_s: time after which an unresponsive or unreachable worker is excluded.
        timeout_s: time after which a responsive worker that does not join a collective is excluded.

    Attributes:
        group: the current process group, if any.
        joining: decides whether a starting worker may use its local weights or must wait for a peer's.
    """

    def __init__(self, job: Job, transport: Transport, device: torch.device, silence_s: float, timeout_s: float):
        self._transport = transport
        self._view = JobView(transport, job.directory)
        self._device = device
        self._timeout_s = timeout_s
        self._host = job.address
        self.joining = (
            MultiHostJoinPolicy(transport, select_bootstrap_peer=False)
            if isinstance(transport, MultiHost)
            else JoinPolicy()
        )
        self._detector = FailureDetector(_TransportHeartbeats(transport), silence_s, _MAX_CHECK_GAP_S)
        self._detector.start_heartbeat(_HEARTBEAT_INTERVAL_S, None if job.hosts is None else job.address)
        self._peers = _TransportQuorumPeers(transport, self._detector)
        self._waiting_since: float | None = None
        self._failed_connections: Counter[tuple[WorkerId, ...]] = Counter()
        self._has_joined_quorum = False
        self.group: QuorumGroup | None = None

    def appear(self, has_state: bool) -> None:
        """Announce this worker to its peers. `has_state` is False if it needs a peer's weights before it can train."""
        self._protocol = QuorumProtocol(
            self._peers, QuorumEntry(self._transport.me, 0, self._detector.address), has_state
        )
        self._transport.appear()

    @property
    def quorum(self) -> Quorum:
        """The agreed list of workers in the current process group."""
        quorum = self._protocol.note.wish
        assert quorum is not None and self.group is not None
        return quorum

    @property
    def members(self) -> list[WorkerId]:
        """The workers of the latest known process group in which everyone had received the training state."""
        confirmed_quorum = self._protocol.note.confirmed
        return confirmed_quorum.members if confirmed_quorum else [self._transport.me]

    # ---- forming a process group

    def form_group(self, interrupted: Callable[[], bool], steps: int = 0) -> QuorumGroup:
        """Wait until the live workers agree on the membership, then connect them in a new process group.

        Args:
            steps: this worker's current step count.

        Raises:
            GroupBrokenError: a worker was lost while connecting. Call `abort_group` and retry.
            StoppedError: `interrupted` returned True.
            JobOverError: the other workers have already finished the job.
            UserError: the workers have different models or cannot connect.
        """
        quorum = self._wait_for_quorum(interrupted, steps)
        self.group = group = QuorumGroup(
            quorum.members.index(self._transport.me), len(quorum.seats), self, self._timeout_s
        )
        start_time = time.monotonic()
        try:
            group.connect(self._host, self._device)
        except GroupBrokenError as error:
            # Limit the retries, because a worker that can never connect would block training forever.
            connect_was_slow = not self._has_joined_quorum and time.monotonic() - start_time > _WARN_AFTER_S
            if connect_was_slow or isinstance(error, ConnectError):
                self._count_failed_connection(quorum, str(error))
            raise
        self._failed_connections.clear()
        return group

    def _count_failed_connection(self, quorum: Quorum, reason: str) -> None:
        """Raise `UserError` if the same set of workers repeatedly fails to connect. Each set is counted separately."""
        worker_ids = tuple(quorum.members)
        self._failed_connections[worker_ids] += 1
        if self._failed_connections[worker_ids] == _MAX_FAILED_CONNECTIONS * (1 + self._has_joined_quorum):
            advice = (
                "set NCCL_DEBUG=WARN to see NCCL's details in the logs"
                if "NCCL" in reason
                else (
                    "hosts must reach each other on all ports; use a tunnel such as WireGuard, or select the network"
                    " interface with GLOO_SOCKET_IFNAME"
                )
            )
            raise UserError(f"could not connect to the other workers ({reason}); {advice}") from None

    def _wait_for_quorum(self, interrupted: Callable[[], bool], steps: int) -> Quorum:
        protocol, me = self._protocol, self._transport.me
        start_time = last_warning_time = last_proposal_time = time.monotonic()
        waiting_since = self._waiting_since or start_time
        self._waiting_since = None
        while True:
            now = time.monotonic()
            self.joining.check_membership()
            if not self._has_joined_quorum:  # on a model mismatch, only the newcomer fails
                check_models(self._transport)
            wait_reason = self._startup_wait_reason(now - start_time) or self._shutdown_wait_reason(steps)
            if not wait_reason:
                proposal = protocol.note.wish
                if quorum := protocol.poll(wait_for_busy=now - waiting_since < self._timeout_s):
                    return quorum
                wait_reason = protocol.wait_reason
                if protocol.note.wish != proposal:
                    last_proposal_time = now
                elif now - last_proposal_time > self._detector.silence_s:
                    protocol.pass_over_dissenter()
                    last_proposal_time = now
            if interrupted() and (now - start_time > _STOP_GRACE_S or not self._has_joined_quorum):
                raise StoppedError(
                    f"worker {me.rank} was stopped while it waited for {wait_reason or 'a process group to form'}"
                )
            if now - start_time > _NO_WEIGHTS_TIMEOUT_S and not self._any_worker_has_state():
                raise UserError(
                    "cannot join the job: there is no reachable worker to copy the weights from; if all hosts have"
                    " failed, resume the job from the run directory of any one host"
                )
            if now - last_warning_time > max(_WARN_AFTER_S, (last_warning_time - start_time) / 2):
                last_warning_time = now
                _log.warning(
                    "worker %d: has waited %.0f s for %s",
                    me.rank,
                    now - start_time,
                    wait_reason or "a process group to form",
                )
            time.sleep(_FAST_POLL_S if now - start_time < 1 else _IDLE_POLL_S)

    def _startup_wait_reason(self, waited_s: float) -> str:
        """Describe which workers or hosts are still starting, or return "". Waiting keeps one from training alone."""
        peer_states = self._peers.notes()
        if waited_s > RENDEZVOUS_TIMEOUT_S or any(
            state.confirmed for state in [self._protocol.note, *peer_states.values()]
        ):
            return ""
        directory, me = self._transport.directory, self._transport.me
        known_ranks = {worker_id.rank for worker_id in (me, *peer_states)}
        missing_ranks = [
            rank for rank in range(directory.founders) if rank not in known_ranks and not directory.given_up(rank)
        ]
        if missing_ranks:
            return f"workers {missing_ranks} to start"
        return "an answer from the other hosts" if self.joining.awaits_remote_peers() else ""

    def _shutdown_wait_reason(self, steps: int) -> str:
        """Describe a peer that is writing the final model, or return "". A straggler must then wait, not train on."""
        for worker_id, state in self._peers.notes().items():
            if not self._reports_final_model(state):
                continue
            if self._has_joined_quorum and steps + 1 >= self._view.status(worker_id).step:
                continue  # this worker is at most one step behind the finished peer, so let it complete that step
            if self._view.status(worker_id).job_phase == JobPhase.OVER:
                raise JobOverError(f"the other workers have ended the job without worker {self._transport.me.rank}")
            return f"worker {worker_id.rank} to end the job"
        return ""

    def _reports_final_model(self, state: QuorumState) -> bool:
        """Return whether a peer has finished the job, or has been elected to write the final model."""
        has_ended = self._peers.liveness(state.seat) is Liveness.ENDED  # read first: it may finish, then exit
        if self._view.status(state.seat.member).job_phase == JobPhase.OVER:
            return True
        return state.departure is not None and bool(state.departure.holds_model) and not has_ended

    def _any_worker_has_state(self) -> bool:
        peer_states = [state for state in self._peers.notes().values() if state.has_state and state.departure is None]
        any_peer_has_state = any(self._peers.liveness(state.seat) is not Liveness.ENDED for state in peer_states)
        return any_peer_has_state or self._protocol.note.has_state

    def swap_records(self, own: Mapping[str, bytes]) -> dict[str, bytes]:
        """Publish this worker's rendezvous store entries, and return the entries received from its peers so far."""
        self._protocol.change(records=tuple((key, base64.b64encode(own[key]).decode()) for key in sorted(own)))
        peer_states = [state for state in self._peers.notes().values() if state.wish == self.quorum]
        return {key: base64.b64decode(value) for state in peer_states for key, value in state.records}

    # ---- while a process group is active

    def confirm(self) -> None:
        """Record that all workers in the group have the training state. Call this after a barrier."""
        self._protocol.confirm()
        self._has_joined_quorum = True

    def check(self) -> None:
        """Raise `GroupBrokenError` if a worker in the group will not join the next collective."""
        if reason := self._protocol.abort_reason():
            raise GroupBrokenError(reason)

    def has_pending_joiner(self) -> bool:
        return self._protocol.has_pending_joiner()

    def set_step_time(self, seconds: float, min_silence_s: float) -> None:
        """Extend the heartbeat timeout to three steps, because a long operation can starve the heartbeat thread."""
        self._detector.silence_s = max(min_silence_s, 3 * seconds)

    def abort_group(self, reason: str) -> None:
        """Abort the process group. The other workers detect this and form a new group."""
        group = self.group
        if group is None:
            return
        _log.info(
            "worker %d: closing process group %d to form a new group with the reachable workers: %s",
            self._transport.me.rank,
            self.quorum.number,
            reason,
        )
        group.mark_failed(reason)
        for entry in self.quorum.seats:
            self._detector.test(entry.member, entry.address)
        self._protocol.give_up()
        group.close()
        if time.monotonic() - group.waiting_since > self._timeout_s:
            self._waiting_since = group.waiting_since  # do not wait a second full timeout for the same worker
        self.group = None

    # ---- shutdown

    def leave(self, steps: int, finished: bool, timeout_s: float) -> bool:
        """Leave the job. Return True if no other worker keeps training and this worker must output the final model.

        Connections stay open until this method returns, because peers may still be in their last collective.

        Args:
            finished: whether this worker has taken all its steps.
        """
        quorum = self._protocol.note.confirmed
        self._protocol.change(departure=Departure(steps))
        timeout = TransferTimeout(self._transport, timeout_s)
        while (is_last := self._is_last_worker(quorum, steps, finished, timeout.has_expired(readers=()))) is None:
            time.sleep(_FAST_POLL_S)
        self._protocol.change(departure=Departure(steps, is_last))
        return is_last

    def _is_last_worker(self, quorum: Quorum | None, steps: int, finished: bool, timed_out: bool) -> bool | None:
        """Return whether this worker must output the final model, or None until its peers have left or trained on."""
        me = self._transport.me
        undecided = False
        for worker_id, state in self._peers.notes().items():
            if quorum is None or state.confirmed is None or worker_id not in state.confirmed.members:
                continue  # ignore workers that have never trained
            liveness = self._peers.liveness(state.seat)
            # In an elastic job, each host writes a final model, so only peers on this host compete for that role.
            may_hold_model = self._transport.evaluated_here(worker_id)
            if may_hold_model and self._reports_final_model(state) and self._view.status(worker_id).step >= steps:
                return False
            if state.departure is None:
                if liveness is Liveness.RESPONDS and state.confirmed == quorum and not timed_out:
                    undecided = True  # the peer will either leave too or form a group without this worker
                    continue
                still_training = liveness is Liveness.RESPONDS and state.confirmed >= quorum
                if (still_training and may_hold_model) or (
                    not finished and (still_training or liveness is Liveness.UNREACHABLE)
                ):
                    return False
            elif may_hold_model and state.departure.holds_model is None:
                undecided |= liveness is Liveness.RESPONDS and (state.departure.steps, me) > (steps, worker_id)
        return None if undecided else True

    def close(self) -> None:
        if self.group is not None:
            self.group.close()
            self.group = None
        self._detector.close()
