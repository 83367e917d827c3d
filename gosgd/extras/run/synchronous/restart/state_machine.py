"""The state machine of a rank: its role, its place in the loop, and when state is saved, sent and loaded.

A method `on_...` is an event. It changes the state, and returns what the caller has to do. Only these methods change
the state. Nothing here waits, or uses torch, a socket, a file or a clock; facts about other ranks come as arguments.

A *step* begins with the first forward pass after an optimizer step. A *member* is a process that takes part in the
all-reduces of the gradients. The roles follow each other like this:

    STARTING --initial rank--> TRAINING --the run has a checkpoint--> RESUMING --reaches it--> TRAINING
        |                         |                                      |
     restarted, or                +------------left behind---------------+
     an extra worker              v
        +--------------------> REPLAYING <--> REJOINING --is admitted, or joins the waiting all-reduce--> TRAINING

    STARTING or TRAINING --the script does what gosgd cannot follow--> PLAIN
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from gosgd.extras.run.ranks.status import NEVER, START, Position
from gosgd.extras.run.synchronous.restart.positions import FIRST_POSITION, LoopPosition, SavedAt, SavePoint


class Role(Enum):
    """What the steps of this process do."""

    STARTING = auto()
    """It has made no forward pass through DDP."""
    TRAINING = auto()
    """It has the job's state. In all of the next three roles, its optimizers change nothing."""
    RESUMING = auto()
    """All ranks replay the script together, up to the checkpoint of the run."""
    REPLAYING = auto()
    """It is behind the members, and replays the script alone."""
    REJOINING = auto()
    """It computes this step with the state of a member, and joins the all-reduce if the members wait for it there."""
    PLAIN = auto()
    """The script does something that gosgd cannot follow, and runs as under torchrun."""


TRANSITIONS: dict[Role, set[Role]] = {
    Role.STARTING: {Role.TRAINING, Role.REPLAYING, Role.PLAIN},
    Role.TRAINING: {Role.RESUMING, Role.REPLAYING, Role.PLAIN},
    Role.RESUMING: {Role.TRAINING, Role.REPLAYING},
    Role.REPLAYING: {Role.REJOINING},
    Role.REJOINING: {Role.TRAINING, Role.REPLAYING},
    Role.PLAIN: set(),
}


class Gradients(Enum):
    """What the gradients of the current step contain."""

    LOCAL = auto()
    """At most this rank's own work."""
    REDUCED = auto()
    """The result of an all-reduce that no optimizer has used yet."""
    APPLIED = auto()
    """Nothing new since the last optimizer step, so that the next forward pass may begin a step."""


class Load(Enum):
    """A state that the script has to get now."""

    CHECKPOINT = auto()
    """The checkpoint without its schedules. The script's own schedulers have been stepped up to this line."""
    CHECKPOINT_WITH_SCHEDULES = auto()
    PEER_STATE = auto()
    """The state of a member without its schedules."""
    PEER_STATE_WITH_SCHEDULES = auto()
    FINAL_STATE = auto()
    """The state with which the members have completed the script."""
    EARLIER_WEIGHTS = auto()
    """The weights that the job has kept at this position, if any."""
    WEIGHTS_BEFORE_EVALUATION = auto()
    """The same at the position of the checkpoint, which may have weights that the script has swapped in to evaluate."""


class Rejoin(Enum):
    """What a replaying process does at the start of a step."""

    LATER = auto()
    """It replays the step, because the members are past it."""
    AWAIT_STATE = auto()
    """It requests the members' state for this step, and waits, because it must never overtake them."""


class RecoveryAction(Enum):
    """What a process does about a stop signal or a missing rank."""

    CONTINUE = auto()
    WAIT_FOR_RESTART = auto()
    SAVE_IF_DUE = auto()
    """It writes the periodic checkpoint if its time has come, and continues."""
    SAVE_AND_STOP = auto()
    SAVE_AND_RESTART_ALL = auto()
    EXIT = auto()
    """It ends without a checkpoint."""


class Ending(Enum):
    """What it means that the script has ended without an error."""

    NO_TRAINING = auto()
    PLAIN = auto()
    COMPLETE = auto()
    """The training is complete, and this process saves the final checkpoint."""
    STOPPED_BY_SCRIPT = auto()
    """It has handled a stop signal. Nothing is saved, because a resume would replay its decision to end."""
    BEFORE_CHECKPOINT = auto()
    """The resumed script has not reached the checkpoint, which is an error."""
    IN_REPLAY = auto()
    """The restarted script has not become a member. That is an error if the members have trained further."""


class Restored(Enum):
    """Where a resuming process has loaded a checkpoint from between two steps."""

    NOT_YET = auto()
    AFTER_UPDATE = auto()
    """Before the line at which it was saved. The script repeats changes that it has, so it will be loaded again."""
    IN_COLLECTIVE = auto()
    """At the line at which it was saved. A further load would undo the changes that follow."""


class Resume(NamedTuple):
    """What a resuming process knows about the earlier job.

    Attributes:
        reached: how far this rank had come, if it was dead or behind when the checkpoint was saved.
        had_ended: whether its script has run to its end after the checkpoint's step.
    """

    saved_at: SavedAt
    reached: LoopPosition | None
    had_ended: bool


class Applicant(NamedTuple):
    """A process that has caught up with members who do not wait for it, and asks to be admitted."""

    rank: int
    generation: int


class Agreed(NamedTuple):
    """What all members have learned from the commits of a step, and carry out at the start of the next one.

    Attributes:
        stopping: the ranks that have got a stop signal.
    """

    applicant: Applicant | None = None
    stopping: Sequence[int] = ()


_NOTHING_AGREED = Agreed()


class StateMachine:
    """The state of one process.

    Args:
        starts_late: whether the job has trained before this process began, as for a restarted rank or an extra worker.

    Attributes:
        is_followed: whether the training has begun, and does not run as under torchrun. Like the next three, it
            follows from the role.
        trains: whether this process has the job's weights, and updates them.
        is_member: whether it takes part in the all-reduces.
        is_behind: whether the job has already made the present step.
        updates: the optimizer steps that the weights contain.
        updates_in_step: those since `step_start`. A GAN has two in a step.
        updates_of_peer: those in the state with which this process is `REJOINING`.
        is_in_step: False once the script evaluates or saves, or its loader has ended.
        skips_work: whether the journal takes the place of the passes of this step.
        resume: is set while the role is `RESUMING`.
        behind_until: the position before which its steps have no effect.
        is_near_members: whether the members may admit it within a few steps, so that it has to load real batches.
        applies_at: the position at which it asks to be admitted.
        last_member_step: the position of the last step that it has begun as a member.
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

    # ---- the role

    def _become(self, role: Role) -> None:
        assert role is self.role or role in TRANSITIONS[self.role], f"{self.role} cannot become {role}"
        self.role = role
        self.resume = None
        # These are no properties, because the journal reads them in each operation of torch.
        self.is_followed = role is not Role.PLAIN
        self.trains = role is Role.TRAINING
        self.is_member = role in (Role.TRAINING, Role.RESUMING)
        self.is_behind = role in (Role.REPLAYING, Role.RESUMING)

    def on_training_start(self, position: LoopPosition) -> None:
        """Take the first role. A late script that has loaded a checkpoint of its own starts at that one's position."""
        self._become(Role.REPLAYING if self.starts_late else Role.TRAINING)
        self.position = position

    def on_resume(self, resume: Resume) -> None:
        """Begin to replay up to the checkpoint on which the members have agreed before their first step."""
        self._become(Role.RESUMING)
        self.resume = resume

    def on_left_behind(self) -> None:
        """Begin to replay, because the members have gone on without this process."""
        self._become(Role.REPLAYING)
        self.behind_until = NEVER

    def on_rejoin_attempt(self) -> None:
        """Treat any state that a member has sent as outdated, because it was for an earlier step."""
        self.behind_until = NEVER

    def on_members_seen(self, farthest: Position, *, is_admitted: bool, may_apply: bool, lead: int) -> Rejoin:
        """Decide at the start of a replayed step whether to rejoin in it, and whether to apply for admission.

        Args:
            farthest: the latest step that a member has begun.
            is_admitted: whether the members have admitted this process to this step, and their state is on its way.
            may_apply: whether DDP is past its first iterations, so that this process could be admitted.
            lead: the distance from the members, in positions, that counts as near.
        """
        here = self.position.for_status()
        self.is_near_members = farthest.step - here.step <= lead
        self.applies_at = here if self.is_near_members and may_apply else None
        return Rejoin.LATER if farthest > here and not is_admitted else Rejoin.AWAIT_STATE

    def on_evaluation_weights(self, position: Position) -> None:
        """Let the script have effects from here on, because it has the job's weights to evaluate or save."""
        self.behind_until = position

    def on_peer_state(self, position: Position, updates: int, is_of_step_start: bool) -> Load:
        """Compute the current step with the state that a member had at `position`."""
        self._become(Role.REJOINING)
        self.behind_until = position
        self.updates_of_peer = updates
        return Load.PEER_STATE_WITH_SCHEDULES if is_of_step_start else Load.PEER_STATE

    def may_rejoin_all_reduce(self, updates_of_members: int) -> bool:
        """Return whether this process has computed its gradient with the weights that the waiting members have."""
        return updates_of_members == self.updates_of_peer

    def on_recovered(self, updates: int) -> None:
        """Begin to train, now that this process has the job's state and is a member."""
        self._become(Role.TRAINING)
        self.updates = updates
        self.behind_until, self.applies_at = START, None
        self._agreed = _NOTHING_AGREED

    @property
    def can_become_plain(self) -> bool:
        """Whether the script could go on without gosgd. It cannot in a replay, where it lacks the job's weights."""
        return Role.PLAIN in TRANSITIONS[self.role]

    def on_unsupported_feature(self) -> None:
        """Leave the rest of the script to torch."""
        self._become(Role.PLAIN)

    # ---- one step, in the order of its events

    @property
    def has_updated(self) -> bool:
        """Whether there has been an optimizer step since the last backward pass."""
        return self.gradients is Gradients.APPLIED

    def on_new_model(self) -> None:
        """End the current step, because the script has built another DDP."""
        self.gradients = Gradients.APPLIED

    def on_step_start(self) -> None:
        """Begin a step at the current position."""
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
        """Return what to load at the start of the first step after the checkpoint."""
        assert self.resume is not None
        if self._restored is Restored.IN_COLLECTIVE:
            return None
        return Load.CHECKPOINT_WITH_SCHEDULES if self.resume.saved_at.point is SavePoint.STEP_START else Load.CHECKPOINT

    def on_member_step(self) -> Agreed:
        """Return what the members do at the start of this step, and forget it."""
        agreed, self._agreed = self._agreed, _NOTHING_AGREED
        return agreed

    def on_step_joined(self) -> None:
        """Record that this process takes part in the current step. Any applicant has been admitted by now."""
        self.last_member_step = self.step_start.for_status()

    def action_at_step_start(self, agreed: Agreed) -> RecoveryAction:
        """Return whether to save or stop. A rank stops only after a commit has told the others that one does."""
        if not self.is_stop_requested:
            return RecoveryAction.SAVE_IF_DUE
        return RecoveryAction.SAVE_AND_STOP if agreed.stopping else RecoveryAction.CONTINUE

    def on_passes_planned(self, needs_real_passes: bool) -> None:
        """Decide whether the rest of this step is skipped."""
        self.skips_work = self.is_behind and not needs_real_passes

    def on_all_reduce(self) -> None:
        """Mark the gradients as reduced."""
        self.gradients = Gradients.REDUCED

    def on_backward_end(self) -> None:
        """Advance the position past a backward pass through DDP, whether it was computed or skipped."""
        if self.gradients is Gradients.APPLIED:
            self.gradients = Gradients.LOCAL
        self.is_in_step = True
        self.position = self.position.after_backward()

    def on_commit(self, farthest: LoopPosition, applicant: Applicant | None, stopping: Sequence[int]) -> None:
        """Store what the members have reported with the all-reduce of the last backward pass.

        Args:
            farthest: the greatest position before that pass. Ranks may accumulate different numbers of batches.
        """
        self.position = farthest.after_backward()
        if applicant or stopping:
            self._agreed = Agreed(applicant or self._agreed.applicant, stopping or self._agreed.stopping)

    def on_optimizer(self, is_running: bool) -> None:
        """Mark the time in which an optimizer changes the weights, and nothing may be saved."""
        self.is_in_optimizer = is_running

    @property
    def expects_update(self) -> bool:
        """Whether an optimizer step would be the first after a backward pass. Only that one is counted."""
        return self.gradients is not Gradients.APPLIED and self.position != FIRST_POSITION

    def on_update(self, final_position: LoopPosition | None) -> Load | None:
        """Count an optimizer step, and return the state to load if it was the last one that the job has made.

        Args:
            final_position: where the members have completed the script, if they have and the journal has ended.
        """
        self.gradients = Gradients.APPLIED
        self.updates += 1
        self.updates_in_step += 1
        self.position = self.position.after_update()
        if self.resume and self.is_at_checkpoint and self.resume.saved_at.point is not SavePoint.STEP_START:
            # The role stays until the next step, because a second optimizer may follow and has to be skipped too.
            self._restored = Restored.AFTER_UPDATE
            return Load.CHECKPOINT
        if self.role is Role.REPLAYING and self.position == final_position:
            return Load.FINAL_STATE
        return None

    @property
    def has_skipped_unsaved_update(self) -> bool:
        """Whether a resume has skipped an optimizer step that its checkpoint lacks.

        A rank that saves after an update cannot know that the step has another one, and a resume ends only at the start
        of a step.
        """
        if self.resume is None:
            return False
        return self.position > self.resume.saved_at.position and self.updates > self.resume.saved_at.updates

    # ---- between two steps

    def on_step_left(self) -> None:
        """Mark that the script evaluates, saves or builds a model, or that its loader has ended."""
        self.is_in_step = False

    def on_collective(self, name: str) -> Load | None:
        """Return the checkpoint if it was saved in the collective operation that the script begins."""
        if self.resume is None:
            return None
        saved_at = self.resume.saved_at
        if (self.position, name) != (saved_at.position, saved_at.collective):
            return None
        self._restored = Restored.IN_COLLECTIVE
        return Load.CHECKPOINT

    def on_model_use(self, *, computes: bool, reads: bool, is_first: bool, is_stale: bool) -> list[Load]:
        """Return what to load, in this order, before the script uses its model between two steps.

        Args:
            computes: whether its forward passes are computed here, because the journal cannot answer them.
            reads: whether it copies or saves the weights.
            is_first: whether this is the first use at this position.
            is_stale: whether it has skipped an update since its last load.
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
        # Since the last load the script may have updated a moving average, whose update the checkpoint has already.
        loads = [Load.CHECKPOINT] if is_first or is_stale else []
        return [*loads, Load.WEIGHTS_BEFORE_EVALUATION] if reads else loads

    @property
    def replays_earlier_job(self) -> bool:
        """Whether this rank has run the current line in the job that it resumes, and so must not overwrite files."""
        if self.resume is None:
            return False
        has_been_here = self.resume.reached is None or self.position < self.resume.reached
        return self.resume.had_ended or (has_been_here and self._restored is Restored.NOT_YET)

    def on_script_end(self, has_handled_signal: bool) -> Ending:
        """Return what the end of the script means. A resume whose checkpoint has the last update is complete now."""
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
        """Whether the weights are those of the step's start, or of an update that no backward pass has followed."""
        return not self.is_in_optimizer and (self.has_updated or not self.updates_in_step)

    @property
    def saves_after_error(self) -> bool:
        """Whether the weights are worth keeping if the job fails now."""
        return self.trains and not self.is_in_optimizer

    def place_of_checkpoint(self, collective: str | None, has_script_ended: bool) -> SavedAt:
        """Return the place of a checkpoint that is saved now.

        Args:
            collective: the name of the blocking operation in which the script waits, if any.
        """
        if not self.has_updated:  # the state is still that of the step's start
            point = SavePoint.AFTER_UPDATE if has_script_ended else SavePoint.STEP_START
            return SavedAt(self.step_start, self.updates, point)
        point = SavePoint.AFTER_UPDATE if collective is None else SavePoint.IN_COLLECTIVE
        return SavedAt(self.position, self.updates, point, collective)

    def should_send_state(self, wanted: LoopPosition, at_once: bool, is_blocked: bool) -> bool:
        """Return whether to answer a process that asks for the state of a position.

        Args:
            at_once: whether it needs weights for an evaluation. Otherwise it wants to compute a step with them, which
                helps only if the members wait for it.
            is_blocked: whether this member waits, perhaps for that process.
        """
        return wanted <= self.position if at_once else is_blocked and wanted <= self.step_start

    # ---- stop signals and deaths

    def on_stop_signal(self) -> RecoveryAction:
        """Store the request to stop. A replay ends at once, or the script might save weights that are not the job's."""
        if self.role not in (Role.TRAINING, Role.PLAIN):
            return RecoveryAction.EXIT
        self.is_stop_requested = True
        return RecoveryAction.CONTINUE

    def action_without_rank(self) -> RecoveryAction:
        """Return what to do before an operation goes on without a rank. A job that stops restarts no rank."""
        return RecoveryAction.SAVE_AND_STOP if self.is_stop_requested and self.can_save else RecoveryAction.CONTINUE

    def action_for_restarting_rank(self, has_gradient: bool, can_restart_all: bool) -> RecoveryAction:
        """Return what to do in an all-reduce of gradients that lacks a rank which is being restarted.

        Args:
            has_gradient: False if a failed all-reduce has overwritten this rank's gradient.
            can_restart_all: whether the launcher could start all ranks again.
        """
        if self.is_stop_requested or not self.trains:
            return RecoveryAction.CONTINUE
        # The restarted rank would lack the result of an earlier all-reduce in its gradient.
        can_rejoin = self.gradients is not Gradients.REDUCED
        if not (can_rejoin and has_gradient) and can_restart_all and self.can_save:
            return RecoveryAction.SAVE_AND_RESTART_ALL
        return RecoveryAction.WAIT_FOR_RESTART if can_rejoin else RecoveryAction.CONTINUE

    def action_for_lost_gradient(self, can_restart_all: bool) -> RecoveryAction:
        """Return what to do before an all-reduce is repeated with zeros for this rank's gradient."""
        if not (can_restart_all and self.can_save):
            return RecoveryAction.CONTINUE
        return RecoveryAction.SAVE_AND_STOP if self.is_stop_requested else RecoveryAction.SAVE_AND_RESTART_ALL
