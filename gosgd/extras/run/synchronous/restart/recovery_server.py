"""The server side of a restart: active ranks send their state to a process and admit it (see catch_up.py)."""

import pickle

from gosgd.extras.run import deviations
from gosgd.extras.run.ranks.status import Position, Status
from gosgd.extras.run.recovery.script_state import fingerprint
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.positions import LoopPosition
from gosgd.extras.run.synchronous.restart.snapshots import (
    COMPLETE,
    GroupMembership,
    StateSnapshot,
    StepSnapshots,
    admission_record,
    answer_record,
    due_record,
    invitation_record,
    weights_record,
)
from gosgd.extras.run.synchronous.restart.state_machine import Applicant

_ALWAYS_KEPT_BYTES = 2**28
"""Above this size, evaluation weights are stored only while a rank is missing, as writing them stalls all ranks."""


class RecoveryServer:
    """Sends this rank's state to processes that are catching up, admits them, and stores evaluation weights for them.

    Attributes:
        applicant: a process that was requesting admission at the last poll.
        is_admitting: whether this rank is waiting for the state to be sent to a newly admitted process.
    """

    def __init__(self, context: RankContext) -> None:
        self._machine = context.machine
        self._ranks = context.ranks
        self._group = context.group
        self._models = context.models
        self._division = context.division
        self._snapshots = StepSnapshots(context.ranks.board)
        self._fingerprint_at_first_use: tuple[Position, str] | None = None
        self.applicant: Applicant | None = None
        self.is_admitting = False

    def poll(self, is_blocked: bool) -> None:
        """Answer the state requests that are due. `is_blocked` means that this rank may be waiting for a requester."""
        for rank, status in self._read_requests():
            assert status.needs is not None
            wanted = LoopPosition.from_number(status.needs.step)
            is_due = self._machine.should_send_state(wanted, status.needs_at_once, is_blocked)
            if is_due and self._is_on_nearest_host(rank, status):
                name = answer_record(rank, status, status.needs, status.needs_at_once)
                if self._ranks.board.put(due_record(name)):
                    self._send(name)

    def _read_requests(self) -> list[tuple[int, Status]]:
        """Set `applicant` and return the processes that request state. Leave the group if another group is ahead."""
        ranks, group = self._ranks, self._group
        group.serve()
        self.applicant = None
        asking = []
        one_pass_later = LoopPosition(self._machine.position.passes + 1, self._machine.position.phase)
        for rank, status in ranks.others().items():
            if status is None:
                continue
            if rank in group.members and group.members[rank].generation in (None, status.generation):
                if status.needs is not None and status.needs_at_once:  # admitted, but has not reached the step yet
                    asking.append((rank, status))
                continue
            if not ranks.responds(rank, status):
                continue
            is_ahead = LoopPosition.from_number(status.met.step) > one_pass_later
            if status.in_exchange and is_ahead and not group.is_waiting:
                group.leave()  # the other side of a network partition has trained further
            if status.wants is not None:
                self.applicant = self.applicant or Applicant(rank, status.generation)
            if status.needs is not None:
                asking.append((rank, status))
        return asking

    def _senders(self, rank: int, process: Status) -> list[tuple[int, Status]]:
        """Return the active ranks that could send state to `process`, those on its host first, then by rank."""
        ranks, found = self._ranks, []
        for member, seat in self._group.members.items():
            status = ranks.own if member == ranks.rank else ranks.status(member)
            is_member = status is not None and seat.generation in (None, status.generation) and status.in_exchange
            if status is not None and member != rank and is_member and ranks.responds(member, status):
                found.append((member, status))
        return sorted(found, key=lambda one: (one[1].host != process.host, one[0]))

    def _is_on_nearest_host(self, rank: int, process: Status) -> bool:
        return all(status.host == self._ranks.own.host for _, status in self._senders(rank, process)[:1])

    def _membership(self) -> GroupMembership:
        machine, group = self._machine, self._group
        return GroupMembership(
            updates=machine.updates,
            used={one.number for one in self._models if one.syncs},
            seats=group.members,
            standing=group.standing,
            plan=self._division.plan,
            step_start=machine.step_start.for_status(),
            is_of_step_start=not machine.updates_in_step,
        )

    def _send(self, name: str) -> None:
        state, membership = self._models.state.read(is_whole=True), self._membership()
        if not membership.is_of_step_start:
            self.warn_of_changed_weights("a restarted rank")
        self._snapshots.write(name, StateSnapshot(self._ranks.own.position, state, membership))

    def warn_of_changed_weights(self, receiver: str, is_known: bool = False) -> None:
        """Warn if the script has swapped in other weights for evaluation, and the training weights were not stored."""
        position, weights = self._fingerprint_at_first_use or (None, "")
        is_unstored = position == self._ranks.own.position and not self._snapshots.has_kept(self._ranks.own.position)
        if is_known or (is_unstored and weights != self._fingerprint()):
            steps = self._machine.updates
            deviations.warn_of_lost_state(
                f"the script has changed its weights since the update of step {steps}; {receiver} restores these"
                " changed weights, so its recovery is not exact"
            )

    def _fingerprint(self) -> str:
        return fingerprint(model.module for model in self._models)

    def invite_to_all_reduce(self) -> None:
        """Publish what a restarted process needs to join the all-reduce in which this rank is waiting."""
        name = invitation_record(self._ranks.own.position)
        if not self._ranks.board.has(name):
            self._ranks.board.put(name, pickle.dumps(self._membership()))

    def admit(self, applicant: Applicant) -> None:
        """Admit a process as an active rank. The first rank in `_senders` sends it the training state."""
        rank, generation = applicant
        ranks, process = self._ranks, self._ranks.status(rank)
        self._group.admit(rank, generation)
        self.applicant = None
        if process is None or process.generation != generation:
            return
        name = admission_record(rank, process, ranks.own.position)
        ranks.board.put(due_record(name))

        def is_first() -> bool:
            return all(member == ranks.rank for member, _ in self._senders(rank, process)[:1])

        self.is_admitting = True
        ranks.wait(lambda: ranks.board.has(f"sent-{name}") or is_first())
        self.is_admitting = False
        if not ranks.board.has(f"sent-{name}"):
            self._send(name)
            ranks.board.put(f"sent-{name}")

    def keep_weights(self, is_needed: bool) -> None:
        """Store this evaluation's weights on the board if a rank is missing, or if a replay would need them."""
        ranks, position, state = self._ranks, self._ranks.own.position, self._models.state
        self.publish_fingerprint()
        lacks_rank = not self._group.has_all_initial_ranks
        if not lacks_rank and (not is_needed or state.weight_bytes() > _ALWAYS_KEPT_BYTES):
            return
        if ranks.board.put(f"keeps-{position}-{ranks.own.host}") and not self._snapshots.has_kept(position):
            self._snapshots.keep(StateSnapshot(position, state.read(is_whole=lacks_rank)), is_news=lacks_rank)

    def keep_again(self, kept: StateSnapshot | None) -> None:
        """Put a snapshot from before the resume back on the board, so that `keep_weights` does not replace it."""
        if kept is not None and not self._snapshots.has_kept(kept.position):
            self._snapshots.keep(kept, is_news=not self._group.has_all_initial_ranks)

    def publish_fingerprint(self) -> None:
        """Publish the current position under a hash of the weights.

        A restarted script that loads these weights from its own checkpoint uses the hash to find its position.
        """
        position, weights = self._ranks.own.position, self._fingerprint()
        self._ranks.board.put(weights_record(weights), pickle.dumps(position))
        if self._fingerprint_at_first_use is None or self._fingerprint_at_first_use[0] != position:
            self._fingerprint_at_first_use = position, weights

    def positions_of_missing_ranks(self) -> dict[int, int]:
        """Return the last position of each inactive rank. Such a rank has not written the files of later steps."""
        missing = (rank for rank in range(self._ranks.size) if rank not in self._group.members)
        statuses = {rank: self._ranks.status(rank) for rank in missing}
        return {rank: max(one.position, one.earlier).step if one else 0 for rank, one in statuses.items()}

    def all_kept(self) -> list[StateSnapshot]:
        return self._snapshots.all_kept()

    def publish_end(self) -> None:
        """Publish the position at which training ended, for processes that restart later."""
        self._ranks.board.put(COMPLETE, pickle.dumps(self._ranks.own.position))
