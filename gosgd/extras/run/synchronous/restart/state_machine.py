"""The state machine of a rank: its role, its position in the training loop, and when it saves, sends or loads state.

Each `on_...` method handles an event: it updates the state and returns what the caller must do. No other method changes
the state. Nothing here blocks or uses torch, sockets, files or clocks. Facts about other ranks are passed as arguments.

A *step* begins with the first forward pass after an optimizer step. An *active rank* (a "member" in identifiers) is a
process that takes part in the gradient all-reduce. The role transitions are:

    STARTING --initial rank--> TRAINING --the run has a checkpoint--> RESUMING --reaches it--> TRAINING
        |                         |                                      |
     restarted, or                +------------left behind---------------+
     an extra worker              v
        +--------------------> REPLAYING <--> REJOINING --is admitted, or joins the waiting all-reduce--> TRAINING

    STARTING or TRAINING --the script uses an unsupported feature--> PLAIN
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from gosgd.extras.run.ranks.status import NEVER, START, Position
from gosgd.extras.run.synchronous.restart.positions import FIRST_POSITION, LoopPosition, SavedAt, SavePoint


class Role(Enum):
    STARTING = auto()
    """The process has not yet run a forward pass through DDP."""
    TRAINING = auto()
    """The process has the current training state. In the next three roles, its optimizer steps have no effect."""
    RESUMING = auto()
    """All ranks replay the script together until they reach the run's checkpoint."""
    REPLAYING = auto()
    """The process is behind the active ranks, and replays the script alone to catch up."""
    REJOINING = auto()
    """The process computes this step with a peer's state, and joins the all-reduce if the peers are waiting in it."""
    PLAIN = auto()
    """The script uses a feature that gosgd does not support, so it runs unmodified, as under torchrun."""


TRANSITIONS: dict[Role, set[Role]] = {
    Role.STARTING: {Role.TRAINING, Role.REPLAYING, Role.PLAIN},
    Role.TRAINING: {Role.RESUMING, Role.REPLAYING, Role.PLAIN},
    Role.RESUMING: {Role.TRAINING, Role.REPLAYING},
    Role.REPLAYING: {Role.REJOINING},
    Role.REJOINING: {Role.TRAINING, Role.REPLAYING},
    Role.PLAIN: set(),
}


class Gradients(Enum):
    LOCAL = auto()
    """Only this rank's local gradients, if any. They have not been all-reduced."""
    REDUCED = auto()
    """The result of an all-reduce that no optimizer has used yet."""
    APPLIED = auto()
    """No backward pass has run since the last optimizer step, so the next forward pass may begin a new step."""


class Load(Enum):
    """Which saved state the caller must load into the script's models and optimizers."""

    CHECKPOINT = auto()
    """The checkpoint, except for learning rates and scheduler state, which the replay has already advanced."""
    CHECKPOINT_WITH_SCHEDULES = auto()
    PEER_STATE = auto()
    """An active rank's state, except for learning rates and scheduler state."""
    PEER_STATE_WITH_SCHEDULES = auto()
    FINAL_STATE = auto()
    """The state that the other ranks had when they finished the script."""
    EARLIER_WEIGHTS = auto()
    """The weights that were stored for an evaluation or save at the current position, if there are any."""
    WEIGHTS_BEFORE_EVALUATION = auto()
    """The stored weights of the checkpoint's position. The checkpoint itself may hold swapped-in evaluation weights."""


class Rejoin(Enum):
    LATER = auto()
    """Replay the step, because the active ranks have already passed it."""
    AWAIT_STATE = auto()
    """Request the state for this step from the active ranks and wait, because a replay must never overtake them."""


class RecoveryAction(Enum):
    """How a process responds to a shutdown signal or a missing rank."""

    CONTINUE = auto()
    WAIT_FOR_RESTART = auto()
    SAVE_IF_DUE = auto()
    SAVE_AND_STOP = auto()
    SAVE_AND_RESTART_ALL = auto()
    EXIT = auto()
    """Exit without saving a checkpoint."""


class Ending(Enum):
    """The situation in which the script exited without an error."""

    NO_TRAINING = auto()
    PLAIN = auto()
    COMPLETE = auto()
    """The training is complete, and this process saves the final checkpoint."""
    STOPPED_BY_SCRIPT = auto()
    """The script handled a shutdown signal and exited. Nothing is saved, because a resume would replay that exit."""
    BEFORE_CHECKPOINT = auto()
    """The resumed script exited before it reached the checkpoint, which is an error."""
    IN_REPLAY = auto()
    """The restarted script exited before it rejoined. This is an error if the other ranks have trained further."""


class Restored(Enum):
    """Where a resuming process has loaded a checkpoint that was saved between two steps."""

    NOT_YET = auto()
    AFTER_UPDATE = auto()
    """Before the line that saved it. The script may then repeat updates that it contains, so it is reloaded later."""
    IN_COLLECTIVE = auto()
    """In the collective operation that saved it. Loading it again would undo the script's subsequent changes."""


class Resume(NamedTuple):
    """What a resuming process knows about the job that wrote the checkpoint.

    Attributes:
        reached: this rank's last position, if it had failed or was catching up when the checkpoint was saved.
        had_ended: whether this rank's script ran to completion after the checkpoint's step.
    """

    saved_at: SavedAt
    reached: LoopPosition | None
    had_ended: bool


class Applicant(NamedTuple):
    """A process that has caught up with the active ranks, which did not wait for it, and asks to join them."""

    rank: int
    generation: int


class Agreed(NamedTuple):
    """Admission and shutdown requests that all active ranks received in a step, and act on when the next one starts."""

    applicant: Applicant | None = None
    stopping: Sequence[int] = ()  # the ranks that have received a shutdown signal


_NOTHING_AGREED = Agreed()


class StateMachine:
    """Tracks the role of one process and its progress through the training loop.

    Args:
        starts_late: whether the job was already training when this process started (a restarted or additional worker).

    Attributes:
        is_followed: whether training has begun under gosgd's control. This and the next three derive from `role`.
        trains: whether this process has the job's current weights and updates them.
        is_member: whether this process takes part in the gradient all-reduce.
        is_behind: whether the job has already taken the step that this process is in.
        updates: the number of optimizer steps applied to the weights.
        updates_in_step: the number of optimizer steps since `step_start`. A GAN takes two per step.
        updates_of_peer: the number of optimizer steps in the peer's state that this process loaded for `REJOINING`.
        is_in_step: False once the script starts to evaluate or save, or its `DataLoader` is exhausted.
        skips_work: whether this step's forward and backward passes are replaced by results from the journal.
        resume: set only while the role is `RESUMING`.
        behind_until: steps before this position are replayed and must have no side effects.
        is_near_members: whether this process may rejoin within a few steps, and so must load real batches.
        applies_at: the position at which this process asks to join the active ranks.
        last_member_step: the position of the last step that this process began as an active rank.
    """

    def __init__(self, starts_late: bool) -> None:
        self.starts_late = starts_late
        self.role = Role.STARTING
        self.is_followed = self.trains = self.is_member = self.is_behind = False
        self.position = self.step_start = FIRST_POSITION
        self.gradients = Gradients.APPLIED
        self.updates = self.updates_in_step = 0
        self.is_in_step = self.is_in_optimizer = self.skips_work = False
        self.is_stop_requested = False
        self.resume: Resume | None = None
        self._restored = Restored.NOT_YET
        self._agreed = _NOTHING_AGREED
        self.updates_of_peer = 0
        self.behind_until = NEVER if starts_late else START
        self.is_near_members = False
        self.applies_at: Position | None = None
        self.last_member_step = START

    # ---- role transitions

    def _become(self, role: Role) -> None:
        assert role is self.role or role in TRANSITIONS[self.role], f"{self.role} cannot become {role}"
        self.role = role
        self.resume = None
        # Attributes are faster than properties, and the journal reads these on every torch operation.
        self.is_followed = role is not Role.PLAIN
        self.trains = role is Role.TRAINING
        self.is_member = role in (Role.TRAINING, Role.RESUMING)
        self.is_behind = role in (Role.REPLAYING, Role.RESUMING)

    def on_training_start(self, position: LoopPosition) -> None:
        """Start training or replaying. A restarted script that loaded its own checkpoint starts at that `position`."""
        self._become(Role.REPLAYING if self.starts_late else Role.TRAINING)
        self.position = position

    def on_resume(self, resume: Resume) -> None:
        """Start replaying up to the checkpoint that the ranks agreed on before their first step."""
        self._become(Role.RESUMING)
        self.resume = resume

    def on_left_behind(self) -> None:
        """Start replaying, because the active ranks have continued without this process."""
        self._become(Role.REPLAYING)
        self.behind_until = NEVER

    def on_rejoin_attempt(self) -> None:
        """Mark any state received from a peer as outdated, because it belongs to an earlier step."""
        self.behind_until = NEVER

    def on_members_seen(self, farthest: Position, *, is_admitted: bool, may_apply: bool, lead: int) -> Rejoin:
        """Decide at the start of a replayed step whether to rejoin in this step, and whether to request admission.

        Args:
            farthest: the position of the latest step that an active rank has begun.
            is_admitted: whether the active ranks have admitted this process to this step and are sending their state.
            may_apply: whether DDP has finished its warm-up iterations, which is required for admission.
            lead: the largest distance to the active ranks, in positions, that counts as nearly caught up.
        """
        here = self.position.for_status()
        self.is_near_members = farthest.step - here.step <= lead
        self.applies_at = here if self.is_near_members and may_apply else None
        return Rejoin.LATER if farthest > here and not is_admitted else Rejoin.AWAIT_STATE

    def on_evaluation_weights(self, position: Position) -> None:
        """Allow side effects from `position` on, because the script now has trained weights to evaluate or save."""
        self.behind_until = position

    def on_peer_state(self, position: Position, updates: int, is_of_step_start: bool) -> Load:
        """Switch to computing the current step with the state that a peer had at `position`. Return what to load."""
        self._become(Role.REJOINING)
        self.behind_until = position
        self.updates_of_peer = updates
        return Load.PEER_STATE_WITH_SCHEDULES if is_of_step_start else Load.PEER_STATE

    def may_rejoin_all_reduce(self, updates_of_members: int) -> bool:
        """Return whether this process computed its gradient with the same weights as the ranks that wait for it."""
        return updates_of_members == self.updates_of_peer

    def on_recovered(self, updates: int) -> None:
        """Start training, now that this process has the current state and is an active rank."""
        self._become(Role.TRAINING)
        self.updates = updates
        self.behind_until, self.applies_at = START, None
        self._agreed = _NOTHING_AGREED

    @property
    def can_become_plain(self) -> bool:
        """Whether the script could continue as under torchrun. During a replay it cannot, as its weights are stale."""
        return Role.PLAIN in TRANSITIONS[self.role]

    def on_unsupported_feature(self) -> None:
        self._become(Role.PLAIN)

    # ---- the events of one step, in order

    @property
    def has_updated(self) -> bool:
        return self.gradients is Gradients.APPLIED

    def on_new_model(self) -> None:
        """End the current step, because the script has wrapped another model in DDP."""
        self.gradients = Gradients.APPLIED

    def on_step_start(self) -> None:
        self.step_start = self.position
        self.gradients = Gradients.LOCAL
        self.updates_in_step = 0
        self.is_in_step = True
        self.is_in_optimizer = self.skips_work = False

    @property
    def is_at_checkpoint(self) -> bool:
        """Whether a resuming script has replayed the last optimizer step that the checkpoint contains."""
        return self.resume is not None and self.position >= self.resume.saved_at.position

    def load_to_end_resume(self) -> Load | None:
        """Return the state to load, if any, at the start of the first step after the checkpoint."""
        assert self.resume is not None
        if self._restored is Restored.IN_COLLECTIVE:
            return None
        return Load.CHECKPOINT_WITH_SCHEDULES if self.resume.saved_at.point is SavePoint.STEP_START else Load.CHECKPOINT

    def on_member_step(self) -> Agreed:
        """Return and clear the admission and shutdown requests that the active ranks agreed on in the last step."""
        agreed, self._agreed = self._agreed, _NOTHING_AGREED
        return agreed

    def on_step_joined(self) -> None:
        """Record that this process takes part in the current step. Any applicant has been admitted by now."""
        self.last_member_step = self.step_start.for_status()

    def action_at_step_start(self, agreed: Agreed) -> RecoveryAction:
        """Return whether to save or shut down. A rank shuts down only once all ranks know that a signal has arrived."""
        if not self.is_stop_requested:
            return RecoveryAction.SAVE_IF_DUE
        return RecoveryAction.SAVE_AND_STOP if agreed.stopping else RecoveryAction.CONTINUE

    def on_passes_planned(self, needs_real_passes: bool) -> None:
        self.skips_work = self.is_behind and not needs_real_passes

    def on_all_reduce(self) -> None:
        self.gradients = Gradients.REDUCED

    def on_backward_end(self) -> None:
        """Advance the position past a backward pass through DDP, whether it was computed or skipped."""
        if self.gradients is Gradients.APPLIED:
            self.gradients = Gradients.LOCAL
        self.is_in_step = True
        self.position = self.position.after_backward()

    def on_commit(self, farthest: LoopPosition, applicant: Applicant | None, stopping: Sequence[int]) -> None:
        """Store the positions and requests that the ranks exchanged with the last gradient all-reduce.

        `farthest` is the highest position of any rank before that backward pass. Positions can differ, because ranks
        may accumulate different numbers of micro-batches.
        """
        self.position = farthest.after_backward()
        if applicant or stopping:
            self._agreed = Agreed(applicant or self._agreed.applicant, stopping or self._agreed.stopping)

    def on_optimizer(self, is_running: bool) -> None:
        """Record whether an optimizer step is running. No checkpoint may be saved while the weights are changing."""
        self.is_in_optimizer = is_running

    @property
    def expects_update(self) -> bool:
        """Whether the next optimizer step is the first since a backward pass. Additional ones are not counted."""
        return self.gradients is not Gradients.APPLIED and self.position != FIRST_POSITION

    def on_update(self, final_position: LoopPosition | None) -> Load | None:
        """Count an optimizer step. If a replay has now reached the job's last optimizer step, return the state to load.

        `final_position` is where the other ranks finished the script. It is None if they have not, or if this rank is
        still replaying its journal.
        """
        self.gradients = Gradients.APPLIED
        self.updates += 1
        self.updates_in_step += 1
        self.position = self.position.after_update()
        if self.resume and self.is_at_checkpoint and self.resume.saved_at.point is not SavePoint.STEP_START:
            # Keep the role until the next step, because a second optimizer may follow and must be skipped too.
            self._restored = Restored.AFTER_UPDATE
            return Load.CHECKPOINT
        if self.role is Role.REPLAYING and self.position == final_position:
            return Load.FINAL_STATE
        return None

    @property
    def has_skipped_unsaved_update(self) -> bool:
        """Whether the replay has skipped an optimizer step that is not in the checkpoint.

        This happens if the checkpoint was saved between two optimizer steps of one iteration. The saving rank cannot
        know that a second one follows, and the replay ends only at the start of the next iteration.
        """
        if self.resume is None:
            return False
        return self.position > self.resume.saved_at.position and self.updates > self.resume.saved_at.updates

    # ---- between two steps

    def on_step_left(self) -> None:
        """Record that the script is evaluating, saving or building a model, or that its `DataLoader` is exhausted."""
        self.is_in_step = False

    def on_collective(self, name: str) -> Load | None:
        """Return `Load.CHECKPOINT` if the checkpoint was saved in the collective operation that is about to start."""
        if self.resume is None:
            return None
        saved_at = self.resume.saved_at
        if (self.position, name) != (saved_at.position, saved_at.collective):
            return None
        self._restored = Restored.IN_COLLECTIVE
        return Load.CHECKPOINT

    def on_model_use(self, *, computes: bool, reads: bool, is_first: bool, is_stale: bool) -> list[Load]:
        """Return the states to load, in order, before the script uses its model between two steps.

        Args:
            computes: whether forward passes must really run, because the journal does not have their outputs.
            reads: whether the script copies or saves the weights.
            is_first: whether this is the first use of the model at this position.
            is_stale: whether the replay has skipped an optimizer step since it last loaded weights.
        """
        if self.trains:
            return []
        if not computes:
            return [Load.EARLIER_WEIGHTS] if reads else []
        if not self.is_member:
            return [Load.PEER_STATE]
        if not self.is_at_checkpoint:
            return [Load.EARLIER_WEIGHTS]
        if self._restored is Restored.IN_COLLECTIVE:
            if not is_stale:
                return []
            self._restored = Restored.AFTER_UPDATE
        # Reload, because the script may since have repeated an EMA update that the checkpoint already contains.
        loads = [Load.CHECKPOINT] if is_first or is_stale else []
        return [*loads, Load.WEIGHTS_BEFORE_EVALUATION] if reads else loads

    @property
    def replays_earlier_job(self) -> bool:
        """Whether this rank already ran the current line before the resume, and so must not overwrite files."""
        if self.resume is None:
            return False
        has_been_here = self.resume.reached is None or self.position < self.resume.reached
        return self.resume.had_ended or (has_been_here and self._restored is Restored.NOT_YET)

    def on_script_end(self, has_handled_signal: bool) -> Ending:
        """Classify the script's exit. A resume that has loaded the checkpoint of the last step counts as complete."""
        if self.resume is not None and self._restored is not Restored.NOT_YET:
            self.on_recovered(self.resume.saved_at.updates)
        return {
            Role.STARTING: Ending.NO_TRAINING,
            Role.TRAINING: Ending.STOPPED_BY_SCRIPT if has_handled_signal else Ending.COMPLETE,
            Role.RESUMING: Ending.BEFORE_CHECKPOINT,
            Role.REPLAYING: Ending.IN_REPLAY,
            Role.REJOINING: Ending.IN_REPLAY,
            Role.PLAIN: Ending.PLAIN,
        }[self.role]

    # ---- saving and sending

    @property
    def can_save(self) -> bool:
        """Whether the weights are consistent enough to save.

        They are not during an optimizer step, or after a backward pass between two optimizer steps, as in a GAN.
        """
        return not self.is_in_optimizer and (self.has_updated or not self.updates_in_step)

    @property
    def saves_after_error(self) -> bool:
        return self.trains and not self.is_in_optimizer

    def place_of_checkpoint(self, collective: str | None, has_script_ended: bool) -> SavedAt:
        """Return where to restore a checkpoint saved now. `collective` names the operation that blocks the script."""
        if not self.has_updated:  # no optimizer step has followed the step's start
            point = SavePoint.AFTER_UPDATE if has_script_ended else SavePoint.STEP_START
            return SavedAt(self.step_start, self.updates, point)
        point = SavePoint.AFTER_UPDATE if collective is None else SavePoint.IN_COLLECTIVE
        return SavedAt(self.position, self.updates, point, collective)

    def should_send_state(self, wanted: LoopPosition, at_once: bool, is_blocked: bool) -> bool:
        """Return whether to send this rank's state to a process that requests the state at position `wanted`.

        Args:
            at_once: whether the requester needs weights for an evaluation. Otherwise it wants to compute a training
                step, which is useful only if the active ranks are waiting for it.
            is_blocked: whether this rank is waiting, possibly for the requester.
        """
        return wanted <= self.position if at_once else is_blocked and wanted <= self.step_start

    # ---- shutdown signals and worker failures

    def on_stop_signal(self) -> RecoveryAction:
        """Record a shutdown request. A replay must exit immediately, or the script might save stale weights."""
        if self.role not in (Role.TRAINING, Role.PLAIN):
            return RecoveryAction.EXIT
        self.is_stop_requested = True
        return RecoveryAction.CONTINUE

    def action_without_rank(self) -> RecoveryAction:
        """Return what to do before a collective continues without a rank. No rank is restarted during a shutdown."""
        return RecoveryAction.SAVE_AND_STOP if self.is_stop_requested and self.can_save else RecoveryAction.CONTINUE

    def action_for_restarting_rank(self, has_gradient: bool, can_restart_all: bool) -> RecoveryAction:
        """Return what to do when a gradient all-reduce is missing a rank that is being restarted.

        `has_gradient` is False if a failed all-reduce has overwritten this rank's gradient.
        """
        if self.is_stop_requested or not self.trains:
            return RecoveryAction.CONTINUE
        # After an earlier all-reduce in this step, the restarted rank's accumulated gradient would lack its result.
        can_rejoin = self.gradients is not Gradients.REDUCED
        if not (can_rejoin and has_gradient) and can_restart_all and self.can_save:
            return RecoveryAction.SAVE_AND_RESTART_ALL
        return RecoveryAction.WAIT_FOR_RESTART if can_rejoin else RecoveryAction.CONTINUE

    def action_for_lost_gradient(self, can_restart_all: bool) -> RecoveryAction:
        """Return what to do before an all-reduce is retried with zeros in place of this rank's lost gradient."""
        if not (can_restart_all and self.can_save):
            return RecoveryAction.CONTINUE
        return RecoveryAction.SAVE_AND_STOP if self.is_stop_requested else RecoveryAction.SAVE_AND_RESTART_ALL
