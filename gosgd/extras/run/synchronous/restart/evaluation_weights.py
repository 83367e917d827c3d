"""The weights that a script evaluates, copies or saves between steps. Active ranks store them, and replays load them.

A replay normally takes evaluation results from the journal. It needs real weights only if the script reads them
directly, a result was too large to record, the rank missed the step, or the journal has ended.
"""

from gosgd.extras.run import deviations
from gosgd.extras.run.synchronous.restart.catch_up import CatchUp
from gosgd.extras.run.synchronous.restart.checkpoints import Checkpointer
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.positions import LoopPosition
from gosgd.extras.run.synchronous.restart.recovery_server import RecoveryServer
from gosgd.extras.run.synchronous.restart.snapshots import StateSnapshot
from gosgd.extras.run.synchronous.restart.state_machine import Load


class EvaluationWeights:
    """Provides a replaying script with the weights that the job had at the script's current position."""

    def __init__(
        self, context: RankContext, checkpoints: Checkpointer, catch_up: CatchUp, server: RecoveryServer
    ) -> None:
        self._machine = context.machine
        self._ranks = context.ranks
        self._store = context.store
        self._replay = context.replay
        self._recorder = context.replay.recorder
        self._journal = context.replay.journal
        self._checkpoints = checkpoints
        self._catch_up = catch_up
        self._server = server
        self._used_at: LoopPosition | None = None
        self._read_at: LoopPosition | None = None
        self._recorder.on_use, self._journal.on_overflow = self.before_use, self._keep_after_overflow

    def before_use(self, reads: bool = False) -> None:
        """Load this position's weights during a replay, or store them for later replays on an active rank.

        `reads` is true if the script copies or saves the weights, and false if it runs a forward pass.
        """
        machine, journal, recorder = self._machine, self._journal, self._recorder
        machine.on_step_left()
        if machine.position == (self._read_at if reads else self._used_at):
            return
        loads = machine.on_model_use(
            computes=self._computes_evaluation or recorder.is_before_last_step,
            reads=reads,
            is_first=machine.position != self._used_at,
            is_stale=recorder.has_stale_weights,
        )
        self._checkpoints.swaps.before_use()
        self._used_at = machine.position
        if reads:
            self._read_at = machine.position
        for load in loads:
            self._load(load)
        is_needed = reads or journal.is_incomplete
        # A resumed job stores the weights again, so that its own checkpoints include them.
        if machine.trains or (machine.is_member and not recorder.has_stale_weights):
            with recorder.safeguard:
                if machine.is_at_checkpoint:  # the checkpoint may hold weights that were swapped in for evaluation
                    self._server.keep_again(self._store.read_evaluated(self._ranks.own.position))
                self._server.keep_weights(is_needed or not (machine.trains or journal.replays))
        if is_needed:
            with recorder.safeguard:
                self._replay.follow_saved_buffers()

    @property
    def _computes_evaluation(self) -> bool:
        return not self._journal.replays or self._journal.is_incomplete

    def _load(self, load: Load) -> None:
        position = self._ranks.own.position
        if load is Load.PEER_STATE:
            self._load_from_members()
        elif load is Load.WEIGHTS_BEFORE_EVALUATION:
            self._load_weights(self._store.read_evaluated(position))
        elif load is Load.EARLIER_WEIGHTS:
            kept = self._store.read_evaluated(position) or self._catch_up.kept_state()
            self._load_weights(kept)
            if kept is None and self._computes_evaluation:
                deviations.warn_of_lost_state(
                    "the resumed script repeats earlier evaluations with newer weights, so it may select the wrong"
                    " model as its best"
                )
        else:
            self._checkpoints.restore(load)

    def _load_weights(self, kept: StateSnapshot | None) -> None:
        if kept is not None:
            state = {name: part for name, part in kept.state.items() if name in ("weights", "outside", "modules")}
            self._replay.load(state, with_schedules=False)

    def _load_from_members(self) -> None:
        for snapshot in self._catch_up.states_for_use(warns=self._computes_evaluation):
            self._replay.load(snapshot.state, with_schedules=False)
        if self._catch_up.has_newer_state and self._journal.replays:
            self._replay.note_stale_weights()

    def before_new_file(self) -> None:
        """Load trained weights before a replay saves a new file, and warn if they are not those of the current step."""
        machine, rank = self._machine, self._ranks.rank
        if machine.trains or self._read_at != machine.position:
            return
        if self._recorder.has_stale_weights and not machine.is_member:
            self._load_from_members()
        if self._recorder.has_stale_weights or (self._catch_up.has_newer_state and not self._journal.replays):
            deviations.warn_of_lost_state(
                f"the restarted rank {rank} saves its checkpoint of step {machine.updates} with later weights than it"
                " had at that step, because the original weights are no longer available"
            )

    def _keep_after_overflow(self) -> None:
        """Store the weights of an evaluation whose outputs overflow the journal, so that a replay can rerun it."""
        if self._machine.trains and not self._machine.is_in_step:
            self._journal.mark_incomplete()
            with self._replay.unwatched:
                self.before_use(reads=True)
