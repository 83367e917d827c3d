"""The place of one member in the changing process group of a job: it forms a group, gives it up, and leaves.

membership.appear(has_state=True)
while training:
    try:
        group = membership.group or membership.form_group(interrupted)
        ...  # in a new group: bring all members to one state, then call `membership.confirm()`
        group.sum(tensor)
    except GroupBrokenError as error:
        membership.give_up_group(str(error))
membership.leave(...)
"""

from __future__ import annotations

import base64
import logging
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping

import torch

from gosgd.gossip.communication.membership.failure_detector import FailureDetector, Liveness
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import JobPhase, WorkerId
from gosgd.gossip.communication.queue.first_weights import JobOverError
from gosgd.gossip.communication.store.rendezvous import PATIENCE_S, listening_address
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.join_policy import JoinPolicy
from gosgd.gossip.communication.transports.remote.host_joining import HostJoining
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.methods.balanced_sync.group import ConnectError, GroupBrokenError, QuorumGroup
from gosgd.gossip.methods.balanced_sync.quorum import Agreement, Departure, Note, Quorum, Seat
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.startup import check_models
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_POLL_S, _IDLE_POLL_S = 0.001, 0.01
"""Pause of a wait in its first second, and afterwards."""
_WARN_S = 10.0
_STOP_S = 1.0
"""A member that has been asked to stop waits this long for a group, with which it could complete its step."""
_NO_WEIGHTS_S = 20.0
_MOST_FAILED_CONNECTIONS = 3
"""Of a new member. One that has trained makes twice as many attempts, so that a new one with a bad link ends first."""
_BEAT_S = 0.2
_LONGEST_LOOK_S = 0.5
"""Of the time between two looks no more than this counts as silence, because this process may have been frozen."""


class StoppedError(RuntimeError):
    """A member was asked to stop while it waited for a group. It has not made the step."""


class _SignsByTransport:
    """The locks and the counters of the members; see `failure_detector.SignsOfLife`."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def add_beat(self) -> None:
        self._transport.status.add_beat()

    def beat_of(self, member: WorkerId) -> int:
        return self._transport.status_of(member).beat

    def has_ended(self, member: WorkerId) -> bool:
        return self._transport.has_ended(member)

    def is_local(self, member: WorkerId) -> bool:
        return self._transport.is_local(member)


class _OthersByTransport:
    """The notes and the liveness of the other members; see `quorum.Others`."""

    def __init__(self, transport: Transport, detector: FailureDetector[WorkerId]) -> None:
        self._transport = transport
        self._parsed: dict[int, tuple[str, Note]] = {}
        self._detector = detector

    def liveness(self, seat: Seat) -> Liveness:
        transport, member = self._transport, seat.member
        liveness = self._detector.liveness(member, seat.address)
        if liveness is not Liveness.ENDED and transport.is_local(member) and not transport.reachable(member):
            return Liveness.UNREACHABLE  # a simulated partition
        return liveness

    def post(self, note: Note) -> None:
        self._transport.post_note(note.model_dump_json())

    def notes(self) -> dict[WorkerId, Note]:
        for member in self._transport.members():
            text = "" if member == self._transport.me else self._transport.note_of(member)
            if text and (member.rank not in self._parsed or self._parsed[member.rank][0] != text):
                self._parsed[member.rank] = text, Note.model_validate_json(text)
        return {note.seat.member: note for _, note in self._parsed.values() if note.seat.member != self._transport.me}


class Membership:
    """Forms the process groups of one member.

    Args:
        device: of the tensors that the groups will carry.
        silence_s: time after which a member that is frozen or out of reach is left behind.
        timeout_s: time after which a member that runs but does not take part is left behind.

    Attributes:
        group: the present one, if any.
        joining: the rules for a member without weights.
    """

    def __init__(self, job: Job, transport: Transport, device: torch.device, silence_s: float, timeout_s: float):
        self._transport = transport
        self._view = JobView(transport, job.directory)
        self._device = device
        self._timeout_s = timeout_s
        host = None if job.hosts is None else listening_address(job.hosts)
        self._host = host or "127.0.0.1"
        if interface := "lo" if job.hosts is None else job.hosts.interface:
            os.environ.setdefault("NCCL_SOCKET_IFNAME", interface)
        self.joining = HostJoining(transport, names_sponsor=False) if isinstance(transport, MultiHost) else JoinPolicy()
        self._detector = FailureDetector(_SignsByTransport(transport), silence_s, _LONGEST_LOOK_S)
        self._detector.start_heartbeat(_BEAT_S, host)
        self._others = _OthersByTransport(transport, self._detector)
        self._waiting_since: float | None = None
        self._failed_connections: Counter[tuple[WorkerId, ...]] = Counter()
        self._was_confirmed = False
        self.group: QuorumGroup | None = None

    def appear(self, has_state: bool) -> None:
        """Show this member to the others. `has_state` says whether the training may continue from its state."""
        self._agreement = Agreement(self._others, Seat(self._transport.me, 0, self._detector.address), has_state)
        self._transport.appear()

    @property
    def quorum(self) -> Quorum:
        """The members of `group`."""
        quorum = self._agreement.note.wish
        assert quorum is not None and self.group is not None
        return quorum

    @property
    def members(self) -> list[WorkerId]:
        """The members of the newest group that has trained, as far as this member knows."""
        confirmed = self._agreement.note.confirmed
        return confirmed.members if confirmed else [self._transport.me]

    # ---- forming a group

    def form_group(self, interrupted: Callable[[], bool], steps: int = 0) -> QuorumGroup:
        """Wait for a quorum, and connect to its members.

        Args:
            steps: that this member's state contains.

        Raises:
            GroupBrokenError: a member was lost meanwhile. Call `give_up_group`, and try again.
            StoppedError: `interrupted` has returned True.
            JobOverError: the others have ended the job.
            UserError: the members have different models, or cannot connect.
        """
        quorum = self._wait_for_quorum(interrupted, steps)
        self.group = group = QuorumGroup(
            quorum.members.index(self._transport.me), len(quorum.seats), self, self._timeout_s
        )
        start_time = time.monotonic()
        try:
            group.connect(self._host, self._device)
        except GroupBrokenError as error:
            # A member that can never connect would keep the others from training for good.
            has_waited = not self._was_confirmed and time.monotonic() - start_time > _WARN_S
            if has_waited or isinstance(error, ConnectError):
                self._count_failed_connection(quorum, str(error))
            raise
        self._failed_connections.clear()
        return group

    def _count_failed_connection(self, quorum: Quorum, reason: str) -> None:
        """Raise a `UserError` if the same members keep failing. After a death, the next attempt has other ones."""
        members = tuple(quorum.members)
        self._failed_connections[members] += 1
        if self._failed_connections[members] == _MOST_FAILED_CONNECTIONS * (1 + self._was_confirmed):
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
        agreement, me = self._agreement, self._transport.me
        start_time = warned = wished = time.monotonic()
        waiting_since = self._waiting_since or start_time
        self._waiting_since = None
        while True:
            now = time.monotonic()
            self.joining.check_membership()
            if not self._was_confirmed:  # the newcomer is refused, not the job
                check_models(self._transport)
            obstacle = self._founders_missing(now - start_time) or self._job_is_ending(steps)
            if not obstacle:
                wish = agreement.note.wish
                if quorum := agreement.poll(patient=now - waiting_since < self._timeout_s):
                    return quorum
                obstacle = agreement.obstacle
                if agreement.note.wish != wish:
                    wished = now
                elif now - wished > self._detector.silence_s:
                    agreement.pass_over_dissenter()
                    wished = now
            if interrupted() and (now - start_time > _STOP_S or not self._was_confirmed):
                raise StoppedError(
                    f"worker {me.rank} was stopped while it waited for {obstacle or 'a process group to form'}"
                )
            if now - start_time > _NO_WEIGHTS_S and not self._anybody_has_state():
                raise UserError(
                    "cannot join the job: there is no reachable worker to copy the weights from; if all hosts have"
                    " failed, resume the job from the run directory of any one host"
                )
            if now - warned > max(_WARN_S, (warned - start_time) / 2):
                warned = now
                _log.warning(
                    "worker %d: has waited %.0f s for %s",
                    me.rank,
                    now - start_time,
                    obstacle or "a process group to form",
                )
            time.sleep(_POLL_S if now - start_time < 1 else _IDLE_POLL_S)

    def _founders_missing(self, waited_s: float) -> str:
        """Keep the first founder from training alone while the others start."""
        notes = self._others.notes()
        if waited_s > PATIENCE_S or any(note.confirmed for note in [self._agreement.note, *notes.values()]):
            return ""
        directory, me = self._transport.directory, self._transport.me
        known = {member.rank for member in (me, *notes)}
        missing = [rank for rank in range(directory.founders) if rank not in known and not directory.given_up(rank)]
        if missing:
            return f"workers {missing} to start"
        return "an answer from the other hosts" if self.joining.awaits_members() else ""

    def _job_is_ending(self, steps: int) -> str:
        """Keep a member that is behind from training alone, while another one writes the final model."""
        for member, note in self._others.notes().items():
            if not self._reports_model(note):
                continue
            if self._was_confirmed and steps + 1 >= self._view.status(member).step:
                continue  # only its last step has failed, and it can make that again
            if self._view.status(member).job_phase == JobPhase.OVER:
                raise JobOverError(f"the other workers have ended the job without worker {self._transport.me.rank}")
            return f"worker {member.rank} to end the job"
        return ""

    def _reports_model(self, note: Note) -> bool:
        """Return whether a member has ended the job, or is about to. Its last note may be gone with the job's files."""
        has_ended = self._others.liveness(note.seat) is Liveness.ENDED  # first, so that the status is its last one
        if self._view.status(note.seat.member).job_phase == JobPhase.OVER:
            return True
        return note.departure is not None and bool(note.departure.holds_model) and not has_ended

    def _anybody_has_state(self) -> bool:
        notes = [note for note in self._others.notes().values() if note.has_state and note.departure is None]
        living = any(self._others.liveness(note.seat) is not Liveness.ENDED for note in notes)
        return living or self._agreement.note.has_state

    def swap_records(self, own: Mapping[str, bytes]) -> dict[str, bytes]:
        """Publish this member's records for the connection, and return those of the others that have arrived."""
        self._agreement.change(records=tuple((key, base64.b64encode(own[key]).decode()) for key in sorted(own)))
        notes = [note for note in self._others.notes().values() if note.wish == self.quorum]
        return {key: base64.b64decode(value) for note in notes for key, value in note.records}

    # ---- in a group

    def confirm(self) -> None:
        """Record that all members of the group have the state of the training. Call it after a barrier."""
        self._agreement.confirm()
        self._was_confirmed = True

    def check(self) -> None:
        """Raise a `GroupBrokenError` if a member of the group will not take part in its next operation."""
        if reason := self._agreement.reason_to_give_up():
            raise GroupBrokenError(reason)

    def has_applicant(self) -> bool:
        """Return whether a member waits for the next group."""
        return self._agreement.has_applicant()

    def set_step_time(self, seconds: float, least_silence_s: float) -> None:
        """Let a member be silent for three steps, because a long operation can keep its threads from running."""
        self._detector.silence_s = max(least_silence_s, 3 * seconds)

    def give_up_group(self, reason: str) -> None:
        """Close the group. The other members notice it, and all form the next one."""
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
        for seat in self.quorum.seats:
            self._detector.test(seat.member, seat.address)
        self._agreement.give_up()
        group.close()
        if time.monotonic() - group.waiting_since > self._timeout_s:
            self._waiting_since = group.waiting_since  # it has waited long enough for the member that is missing
        self.group = None

    # ---- the end

    def leave(self, steps: int, finished: bool, timeout_s: float) -> bool:
        """Leave the job, and return whether this member reports the final model, because no other trains on.

        The connections stay open until then, because the others may not have completed their last operation.

        Args:
            finished: whether it has made all its steps.
        """
        quorum = self._agreement.note.confirmed
        self._agreement.change(departure=Departure(steps))
        deadline = time.monotonic() + timeout_s
        while (is_last := self._is_last(quorum, steps, finished, time.monotonic() > deadline)) is None:
            time.sleep(_POLL_S)
        self._agreement.change(departure=Departure(steps, is_last))
        return is_last

    def _is_last(self, quorum: Quorum | None, steps: int, finished: bool, is_late: bool) -> bool | None:
        """Return whether this member is the last one, or None while that depends on others."""
        me = self._transport.me
        is_open = False
        for member, note in self._others.notes().items():
            if quorum is None or note.confirmed is None or member not in note.confirmed.members:
                continue  # it has never trained
            liveness = self._others.liveness(note.seat)
            competes = self._transport.evaluated_here(member)  # each host of an elastic job has a model of its own
            if competes and self._reports_model(note) and self._view.status(member).step >= steps:
                return False
            if note.departure is None:
                if liveness is Liveness.RESPONDS and note.confirmed == quorum and not is_late:
                    is_open = True  # it will leave too, or form a group without this member
                    continue
                trains_on = liveness is Liveness.RESPONDS and note.confirmed >= quorum
                if (trains_on and competes) or (not finished and (trains_on or liveness is Liveness.UNREACHABLE)):
                    return False
            elif competes and note.departure.holds_model is None:
                is_open |= liveness is Liveness.RESPONDS and (note.departure.steps, me) > (steps, member)
        return None if is_open else True

    def close(self) -> None:
        """Close the group and end the threads."""
        if self.group is not None:
            self.group.close()
            self.group = None
        self._detector.close()
