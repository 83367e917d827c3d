"""The members' side of a return: they send their state, and admit the process. catch_up.py is the other."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from gosgd.trainers.user_scripts import deviations
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import Position, Status
from gosgd.trainers.user_scripts.recovery.script_state import fingerprint
from gosgd.trainers.user_scripts.synchronous.restart.snapshots import (
    COMPLETE,
    Snapshot,
    Snapshots,
    admission_record,
    answer_record,
    due_record,
    seat_record,
    weights_record,
)
from gosgd.trainers.user_scripts.synchronous.step.models import Models
from gosgd.trainers.user_scripts.synchronous.step.step_group import StepGroup

_ALWAYS_KEPT_BYTES = 2**28
"""A larger model is kept at an evaluation only while a rank is missing, because the others wait for the disk."""


class RecoveryServer:
    """What a member does for processes that are not members.

    Args:
        membership: returns what such a process needs beside the state of the script.
    """

    def __init__(self, ranks: Ranks, group: StepGroup, models: Models, membership: Callable[[], Any]) -> None:
        self._models = models
        self._membership = membership
        self.is_admitting = False
        self._ranks = ranks
        self._group = group
        self._snapshots = Snapshots(ranks.board)
        self.applicant: tuple[int, int] | None = None
        self._asking: list[tuple[int, Status]] = []
        self._first_use: tuple[Position, str] | None = None

    def look(self) -> None:
        """Read what the other processes want. If the job has gone on elsewhere, stop being a member."""
        ranks, group = self._ranks, self._group
        group.serve()
        self.applicant, self._asking = None, []
        for rank, status in ranks.others().items():
            if status is None:
                continue
            if rank in group.members and group.members[rank].generation in (None, status.generation):
                if status.needs is not None and status.needs_at_once:  # it is admitted, and has not arrived yet
                    self._asking.append((rank, status))
                continue
            if not ranks.responds(rank, status):
                continue
            if status.in_exchange and status.met.step > ranks.own.position.step + 2 and not group.is_waiting:
                group.leave()  # a network has been split, and the other side is further
            if status.wants is not None:
                self.applicant = self.applicant or (rank, status.generation)
            if status.needs is not None:
                self._asking.append((rank, status))

    def answer(self, is_waiting: bool) -> None:
        """Send the state to those that have asked for it.

        Args:
            is_waiting: whether this member cannot go on, perhaps because of them.
        """
        ranks = self._ranks
        for rank, status in self._asking:
            assert status.needs is not None
            is_due = status.needs <= ranks.own.position if status.needs_at_once else status.needs <= ranks.own.met
            if is_due and (is_waiting or status.needs_at_once) and self._is_on_nearest_host(rank, status):
                name = answer_record(rank, status, status.needs, status.needs_at_once)
                if ranks.board.put(due_record(name)):
                    self._send(name)
        self._asking = []

    def _senders(self, rank: int, process: Status) -> list[tuple[int, Status]]:
        """Return the members that could send a process the state: first those of its host, and then the lowest."""
        ranks, found = self._ranks, []
        for member, seat in self._group.members.items():
            status = ranks.own if member == ranks.rank else ranks.status(member)
            is_seated = status is not None and seat.generation in (None, status.generation) and status.in_exchange
            if status is not None and member != rank and is_seated and ranks.responds(member, status):
                found.append((member, status))
        return sorted(found, key=lambda one: (one[1].host != process.host, one[0]))

    def _is_on_nearest_host(self, rank: int, process: Status) -> bool:
        return all(status.host == self._ranks.own.host for _, status in self._senders(rank, process)[:1])

    def _send(self, name: str) -> None:
        state, membership = self._models.state.read(is_whole=True), self._membership()
        if not membership.is_at_start:
            self.warn_of_changed_weights(membership.steps, "a restarted rank")
        self._snapshots.write(name, Snapshot(self._ranks.own.position, state, membership))

    def warn_of_changed_weights(self, steps: int, receiver: str) -> None:
        """Warn if the script has changed its weights for an evaluation, and the trained ones are not kept."""
        position, weights = self._first_use or (None, "")
        if position != self._ranks.own.position:
            return
        if not self._snapshots.has_kept(position) and weights != self._fingerprint():
            deviations.warn(
                f"the script has changed its weights since the update of step {steps}; {receiver} takes them for the"
                " trained ones, and is not exact"
            )

    def _fingerprint(self) -> str:
        return fingerprint(model.module for model in self._models)

    def offer_seat(self) -> None:
        """Let restarted processes take part in the sum of gradients in which this member waits."""
        name = seat_record(self._ranks.own.position)
        if not self._ranks.board.has(name):
            self._ranks.board.put(name, pickle.dumps(self._membership()))

    def admit(self, rank: int, generation: int) -> None:
        """Make a process a member. The first of `_senders` sends it the state."""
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

    def keep(self, is_needed: bool) -> None:
        """Keep the model for a rank that misses this evaluation, or if the journal cannot stand for it."""
        ranks, position, state = self._ranks, self._ranks.own.position, self._models.state
        self.note_weights()
        lacks_founder = not self._group.has_all_founders
        if not lacks_founder and (not is_needed or state.weight_bytes() > _ALWAYS_KEPT_BYTES):
            return
        if ranks.board.put(f"keeps-{position}-{ranks.own.host}") and not self._snapshots.has_kept(position):
            self._snapshots.keep(Snapshot(position, state.read(is_whole=lacks_founder)), is_news=lacks_founder)

    def note_weights(self) -> None:
        """Let a restarted script find this position if it loads these weights, in whatever format it has saved them."""
        position, weights = self._ranks.own.position, self._fingerprint()
        self._ranks.board.put(weights_record(weights), pickle.dumps(position))
        if self._first_use is None or self._first_use[0] != position:
            self._first_use = position, weights

    def steps_of_missing(self) -> dict[int, int]:
        """Return how far the ranks have come that are not members. They have not written the files of later steps."""
        missing = (rank for rank in range(self._ranks.size) if rank not in self._group.members)
        statuses = {rank: self._ranks.status(rank) for rank in missing}
        return {rank: max(one.position, one.earlier).step if one else 0 for rank, one in statuses.items()}

    def all_kept(self) -> list[Snapshot]:
        """Return what `keep` has kept on this host."""
        return self._snapshots.all_kept()

    def complete(self) -> None:
        """Tell a process that returns later where the training has ended."""
        self._ranks.board.put(COMPLETE, pickle.dumps(self._ranks.own.position))
