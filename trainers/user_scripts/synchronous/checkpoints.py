"""Saves the state of a synchronous training, and resumes a job from it."""

from __future__ import annotations

import logging

from gosgd.configs.support.errors import UserError
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import END
from gosgd.trainers.user_scripts.recovery.snapshots import Snapshot
from gosgd.trainers.user_scripts.synchronous.division import Division, Mode
from gosgd.trainers.user_scripts.synchronous.models import Models
from gosgd.trainers.user_scripts.synchronous.recovery_server import RecoveryServer
from gosgd.trainers.user_scripts.synchronous.run_records import RunRecords, Saved
from gosgd.trainers.user_scripts.synchronous.step_group import StepGroup
from gosgd.trainers.user_scripts.synchronous.steps import Role, Steps

_log = logging.getLogger("gosgd")


class Checkpoints:
    """The checkpoint of the run, for one process.

    Attributes:
        saved: its content, until the script has repeated its steps and has loaded it.
        resumed_at: the steps in it, if the job has begun with one.
    """

    def __init__(
        self, ranks: Ranks, run: RunRecords, steps: Steps, models: Models, division: Division, server: RecoveryServer
    ) -> None:
        self._ranks = ranks
        self._run = run
        self._steps = steps
        self._models = models
        self._division = division
        self._server = server
        self.saved: Saved | None = None
        self.resumed_at: int | None = None

    # ---- resuming

    def read(self) -> None:
        """Read the checkpoint, if there is one, and keep what an earlier job has learned about the division."""
        self.saved = saved = self._run.read()
        if saved is not None:
            self.resumed_at = saved.steps
            self._division.plan.short_of_memory = set(saved.short_of_memory)
            if saved.obstacle:
                self._division.request_equal_split(saved.obstacle)
                self._division.plan.mode = Mode.EQUAL

    def resume(self, group: StepGroup) -> None:
        """Agree on the checkpoint to continue from. Hosts with a run directory of their own may have older ones."""
        saved, self.saved = self.saved, None
        own = 0 if saved is None else saved.snapshot.position.step
        found = group.gather((own, saved is not None and self._run.has_own_checkpoint))
        newest = max((step for step, _ in found), default=0)
        if not newest or any(has_own for _, has_own in found):
            self._run.forget_evaluated()
            return
        if saved is None or own < newest:
            group.leave()
            return
        self._run.check_ranks(saved)
        self._steps.role, self.saved = Role.RESUMES, saved
        self._models.state.write({"weights": saved.snapshot.state["weights"]}, with_schedules=False)
        self._run.say(
            f"the script repeats {saved.steps:,} steps without their work, and continues from {self._run.path}; what it"
            " adds up from their losses is not exact"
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
        return self.is_ahead and ranks.own.position.step < reached

    def load(self, with_schedules: bool) -> None:
        """Give the script the state in the checkpoint.

        Raises:
            UserError: it is that of another model.
        """
        assert self.saved is not None
        if other := self._models.state.difference(self.saved.snapshot.state):
            raise UserError(f"got a model with {other}, expected the one in {self._run.path}; start a new run")
        self._models.load(self.saved.snapshot.state, with_schedules)

    # ---- saving

    def save(self, is_at_step: bool, is_final: bool = False) -> bool:
        """Write the checkpoint, unless another process of this host does. Return whether that has worked."""
        return self._write(is_at_step, is_final, obstacle="", is_own=False)

    def save_to_start_again(self, reason: str, obstacle: str = "") -> bool:
        """Write the checkpoint from which all ranks start again, with equal parts if there is an `obstacle`."""
        _log.warning("%s; all ranks start again from step %d", reason, self._steps.count)
        return self._write(not self._steps.present.has_updated, is_final=False, obstacle=obstacle, is_own=True)

    def _write(self, is_at_step: bool, is_final: bool, obstacle: str, is_own: bool) -> bool:
        """Before the update of a step, the state is that of the step's beginning."""
        step, server = self._steps.present, self._server
        position = self._ranks.own.position if step.has_updated else step.began_at

        def read() -> Saved:
            snapshot = Snapshot(position, self._models.state.read(is_whole=True))
            facts = obstacle, sorted(self._division.plan.short_of_memory), server.steps_of_missing()
            return Saved(snapshot, self._ranks.size, self._steps.count, is_at_step, *facts)

        return self._run.save(position, read, list if is_final else server.all_kept, is_own)
