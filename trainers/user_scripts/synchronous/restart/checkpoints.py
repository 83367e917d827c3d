"""Saves the state of a synchronous training, and resumes a job from it."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path

from gosgd.configs.support.errors import UserError
from gosgd.trainers.user_scripts.journal.frames import OPEN, Key
from gosgd.trainers.user_scripts.journal.journal import tick_of_step
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import END, Position
from gosgd.trainers.user_scripts.synchronous.balancing.division import Division, Mode
from gosgd.trainers.user_scripts.synchronous.restart.checkpoint_store import CheckpointStore, Saved
from gosgd.trainers.user_scripts.synchronous.restart.recovery_server import RecoveryServer
from gosgd.trainers.user_scripts.synchronous.restart.replay import Replay
from gosgd.trainers.user_scripts.synchronous.restart.snapshots import Snapshot
from gosgd.trainers.user_scripts.synchronous.run_records import RunRecords
from gosgd.trainers.user_scripts.synchronous.step.models import Models
from gosgd.trainers.user_scripts.synchronous.step.step_group import StepGroup
from gosgd.trainers.user_scripts.synchronous.step.steps import Role, Steps

_log = logging.getLogger("gosgd")

_RESTORED = "restored-journals"
_JOURNALS_S, _PAUSE_S = 10.0, 0.002
"""How long a checkpoint waits for the last cut of the other ranks. Without it a resume computes a little more."""


class Checkpoints:
    """The checkpoint of the run, for one process.

    Attributes:
        saved: its content, until the script has repeated its steps and has loaded it.
        resumed_at: the steps in it, if the job has begun with one.
        is_in_place: whether it has been loaded in the operation in which it was saved, and needs no further load.
        had_ended: whether the script has run to its end after that step, in the job that this one resumes.
        script_resumes: whether the script has loaded a checkpoint of its own instead.
    """

    def __init__(
        self,
        ranks: Ranks,
        run: RunRecords,
        store: CheckpointStore,
        steps: Steps,
        models: Models,
        division: Division,
        server: RecoveryServer,
        replay: Replay,
    ) -> None:
        self._replay = replay
        self._ranks = ranks
        self._run = run
        self._store = store
        self._steps = steps
        self._models = models
        self._division = division
        self._server = server
        self.saved: Saved | None = None
        self.resumed_at: int | None = None
        self.is_in_place = self.had_ended = self.script_resumes = False
        replay.operations.on_begin = self._load_in_operation

    # ---- resuming

    def read(self) -> None:
        """Read the checkpoint, if there is one, and keep what an earlier job has learned about the division."""
        self.saved = saved = self._store.read()
        if saved is not None:
            self.resumed_at = saved.steps
            self._division.plan.short_of_memory = set(saved.short_of_memory)
            if saved.obstacle and self._run.may_be_new_start:  # otherwise the user may have corrected the script
                self._division.request_equal_split(saved.obstacle)
                self._division.plan.mode = Mode.EQUAL

    def resume(self, group: StepGroup, has_members: Callable[[], bool]) -> None:
        """Agree on the checkpoint to continue from. Hosts with a run directory of their own may have older ones."""
        saved, self.saved = self.saved, None
        own = 0 if saved is None else saved.snapshot.position.step
        ranks, journal = self._ranks, self._replay.journal
        found = group.gather((ranks.rank, own, self._store.has_own_checkpoint))
        newest = max((step for _, step, _ in found), default=0)
        self.script_resumes = bool(newest) and any(has_own for _, _, has_own in found)
        if not newest or self.script_resumes:
            self._store.forget_evaluated()
            return
        if saved is None or own < newest:
            group.leave()
            ranks.wait(lambda: ranks.board.has(_RESTORED) or not has_members())
            journal.begin_to_repeat()
            return
        self._store.check_ranks(saved)
        resuming = [rank for rank, step, _ in found if step == newest]
        if saved.journals is not None:
            others = set(range(ranks.size)) - set(resuming) if ranks.rank == min(resuming) else ()
            for rank in (ranks.rank, *others):
                self._store.archive.restore(saved.journals, Path(self._store.path), rank)
        if ranks.rank == min(resuming):
            ranks.board.put(_RESTORED)
        # A rank may have died before it wrote its last cut. All have to make the operations after it again.
        end = journal.end_of(ranks.rank)
        ends = group.gather(END if ranks.rank in saved.reached or end == OPEN else end)
        journal.begin_to_repeat(horizon=min(tick_of_step(newest), *ends))
        self._steps.role, self.saved = Role.RESUMES, saved
        self._models.state.write({"weights": saved.snapshot.state["weights"]}, with_schedules=False)
        inexact = "" if saved.journals else "; what it adds up from their losses is not exact"
        self._run.log(
            f"the script repeats {saved.steps:,} steps without their work, and continues from {self._store.path}"
            + inexact
        )

    @property
    def distance(self) -> int:
        """The positions that the script still has to repeat."""
        return 0 if self.saved is None else self.saved.snapshot.position.step - self._ranks.own.position.step

    @property
    def is_ahead(self) -> bool:
        """Whether the script has not reached the checkpoint."""
        return self._steps.role is Role.RESUMES and not self._steps.present.is_last_repeated

    @property
    def repeats_earlier_job(self) -> bool:
        """Whether this rank has done all that the script does here, in the job that this one resumes."""
        ranks = self._ranks
        reached = self.saved.reached.get(ranks.rank, END) if self.saved is not None else END
        return (self.is_ahead and ranks.own.position.step < reached) or (self.had_ended and self.saved is not None)

    def load(self, with_schedules: bool) -> None:
        """Give the script the state in the checkpoint.

        Raises:
            UserError: it is that of another model.
        """
        assert self.saved is not None
        if other := self._models.state.difference(self.saved.snapshot.state):
            raise UserError(f"got a model with {other}, expected the one in {self._store.path}; start a new run")
        self._replay.load(self.saved.snapshot.state, with_schedules)
        self.is_in_place = False

    def _load_in_operation(self, key: Key) -> None:
        """Load the checkpoint if it was saved in the operation with this key.

        A script also changes its state after the optimizer's step, as when it updates a moving average. A load at an
        earlier line would count such a change twice, and one at a later line would lose it.
        """
        if self.saved is not None and key == (self.saved.snapshot.position.step, self.saved.operation):
            self.load(with_schedules=False)
            self.is_in_place = True

    # ---- saving

    def save(self, is_at_step: bool, is_final: bool = False, in_background: bool = False) -> bool:
        """Write the checkpoint, unless another process does. Return whether that has worked."""
        self.complete_journal()
        return not self._store.claims_checkpoint(self._position) or self._write(is_at_step, is_final, "", in_background)

    def complete_journal(self) -> None:
        """Write all entries so far, for the checkpoint of any rank."""
        self._replay.journal.publish()
        self._replay.journal.write(waits=True)

    def save_to_start_again(self, reason: str, obstacle: str = "") -> bool:
        """Write the checkpoint from which all ranks start again, with equal parts if there is an `obstacle`."""
        _log.warning("%s; all ranks start again from step %d", reason, self._steps.count)
        self.complete_journal()
        return self._write(not self._steps.present.has_updated, is_final=False, obstacle=obstacle, in_background=False)

    @property
    def _position(self) -> Position:
        """Before the update of a step, the state is that of the step's beginning."""
        step = self._steps.present
        return self._ranks.own.position if step.has_updated else step.began_at

    def _write(self, is_at_step: bool, is_final: bool, obstacle: str, in_background: bool) -> bool:
        position, server = self._position, self._server
        missing, awaited = server.steps_of_missing(), self._replay.operations.awaited
        operation = awaited.name if awaited and awaited.position == position.step and not is_at_step else None
        if is_at_step:
            self._await_cut([rank for rank in range(self._ranks.size) if rank not in missing], position)

        def read() -> Saved:
            snapshot = Snapshot(position, self._models.state.read(is_whole=True))
            facts = obstacle, sorted(self._division.plan.short_of_memory), missing, self._store.archive.collect()
            return Saved(snapshot, self._ranks.size, self._steps.count, is_at_step, *facts, operation)

        with self._replay.unwatched:
            if operation is not None:
                server.warn_of_changed_weights(self._steps.count, "a resume")
            return self._store.save(read, [] if is_final else server.all_kept(), in_background)

    def _await_cut(self, members: list[int], position: Position) -> None:
        ranks, deadline = self._ranks, time.monotonic() + _JOURNALS_S
        for rank in members:
            while self._replay.journal.will_reach(rank, tick_of_step(position.step)) and time.monotonic() < deadline:
                if not ranks.responds(rank, status := ranks.status(rank)) or (status and not status.in_exchange):
                    break
                time.sleep(_PAUSE_S)
