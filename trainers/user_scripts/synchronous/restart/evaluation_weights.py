"""The weights that a script evaluates, copies or saves between two steps. Members keep them, and others load them.

The journal stands for an evaluation, so weights are needed only where a script reads them, where a value has been too
large to record, for a rank that has missed the step, and after the last cut.
"""

from __future__ import annotations

from gosgd.trainers.user_scripts import deviations
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import Position
from gosgd.trainers.user_scripts.synchronous.restart.catch_up import CatchUp
from gosgd.trainers.user_scripts.synchronous.restart.checkpoint_store import CheckpointStore
from gosgd.trainers.user_scripts.synchronous.restart.checkpoints import Checkpoints
from gosgd.trainers.user_scripts.synchronous.restart.recovery_server import RecoveryServer
from gosgd.trainers.user_scripts.synchronous.restart.replay import Replay
from gosgd.trainers.user_scripts.synchronous.restart.snapshots import Snapshot
from gosgd.trainers.user_scripts.synchronous.run_records import RunRecords
from gosgd.trainers.user_scripts.synchronous.step.steps import Steps


class ShownWeights:
    """Lets the script of one process see the model that the job has had at its position."""

    def __init__(
        self,
        ranks: Ranks,
        run: RunRecords,
        store: CheckpointStore,
        steps: Steps,
        replay: Replay,
        checkpoints: Checkpoints,
        catch_up: CatchUp,
        server: RecoveryServer,
    ) -> None:
        self._ranks = ranks
        self._run = run
        self._store = store
        self._steps = steps
        self._replay = replay
        self._recorder = replay.recorder
        self._journal = replay.journal
        self._checkpoints = checkpoints
        self._catch_up = catch_up
        self._server = server
        self._used_at: Position | None = None
        self._read_at: Position | None = None
        self._recorder.on_use, self._journal.on_overflow = self.show, self._note_overflow

    def show(self, reads: bool = False) -> None:
        """Take note of a use of the model. The script `reads` the weights if it copies or saves them."""
        steps, journal, position = self._steps, self._journal, self._ranks.own.position
        steps.present.is_in_step = False
        if position == (self._read_at if reads else self._used_at):
            return
        is_first = position != self._used_at
        self._used_at, self._read_at = position, position if reads else self._read_at
        is_needed = reads or journal.is_incomplete
        if steps.trains:
            has_weights = True
        elif self._computes_evaluation or self._recorder.is_before_last_step:
            has_weights = self._load_from_checkpoint(is_first, reads) if steps.is_member else self._load_from_members()
        else:
            has_weights = reads and self._load_kept(self._store.read_evaluated(position) or self._catch_up.kept_state())
        if has_weights and steps.is_member:  # a resumed job keeps them again, for its own checkpoints
            with self._recorder.safeguard:
                self._server.keep(is_needed or not (steps.trains or journal.repeats))
        if is_needed:
            with self._recorder.safeguard:
                self._replay.follow_saved_buffers()

    @property
    def _computes_evaluation(self) -> bool:
        return not self._journal.repeats or self._journal.is_incomplete

    def _load_kept(self, kept: Snapshot | None, is_present: bool = False) -> bool:
        if kept is not None:
            state = {name: part for name, part in kept.state.items() if name in ("weights", "outside")}
            self._replay.load(state, with_schedules=False, is_present=is_present)
        return kept is not None

    def _load_from_members(self) -> bool:
        for snapshot in self._catch_up.states_for_use(warns=self._computes_evaluation):
            self._replay.load(snapshot.state, with_schedules=False)
        if self._catch_up.has_newer_state and self._journal.repeats:
            self._replay.note_stale_weights()
        return not self._catch_up.has_newer_state

    def _load_from_checkpoint(self, is_first_use: bool, reads: bool) -> bool:
        checkpoints = self._checkpoints
        if not checkpoints.is_ahead or checkpoints.distance <= 0:
            # The script may have updated a moving average again, whose update the checkpoint has already.
            if self._recorder.has_stale_weights or (is_first_use and not checkpoints.is_in_place):
                checkpoints.load(with_schedules=False)
            if reads and not checkpoints.is_in_place:  # the checkpoint may have those of the evaluation that follows
                self._load_kept(self._store.read_evaluated(self._ranks.own.position), is_present=True)
            return True
        is_kept = self._load_kept(self._store.read_evaluated(self._ranks.own.position))
        if not is_kept and self._computes_evaluation:
            line = "the resumed script repeats earlier evaluations with newer weights, so its best one may be wrong"
            deviations.warn(line)
        return is_kept

    def before_new_file(self) -> None:
        """Warn if the script is about to save weights that are not those of its step, and give it trained ones."""
        steps, rank = self._steps, self._ranks.rank
        if steps.trains or self._read_at != self._ranks.own.position:
            return
        if self._recorder.has_stale_weights and not steps.is_member:
            self._load_from_members()
        if self._recorder.has_stale_weights or (self._catch_up.has_newer_state and not self._journal.repeats):
            line = f"the restarted rank {rank} saves its file of step {steps.count} with later weights"
            deviations.warn(line)

    def _note_overflow(self) -> None:
        """Take note that the journal has no room for a value, so that its evaluation will be computed again."""
        if self._steps.trains and not self._steps.is_in_step:
            self._journal.mark_incomplete()
            with self._replay.unwatched:
                self.show(reads=True)
