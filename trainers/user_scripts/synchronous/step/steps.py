"""Where the loop of a script is, and what its steps do. docs/inside.md has the diagram.

DDP stays torch's own, and all ranks make the same steps. So the script's counters, schedules, evaluations and
checkpoints need no help. A *step* begins with the first forward pass after an update: there the state is at rest.
"""

from __future__ import annotations

from enum import Enum, auto

from gosgd.trainers.user_scripts.ranks.status import START, Position
from gosgd.trainers.user_scripts.synchronous.step.models import DDPModel


def after_backward(position: int) -> int:
    """Return the `Position.step` after the next backward pass. These are even, and an update adds 1."""
    return position // 2 * 2 + 2


class Role(Enum):
    """What the steps of this process do."""

    STARTS = auto()
    """It has made no forward pass through DDP."""
    RESUMES = auto()
    """All ranks repeat the script together, without effect, up to the checkpoint of the run."""
    TRAINS = auto()
    REPEATS = auto()
    """It is behind the members, and skips the work of its steps."""
    SHADOWS = auto()
    """The members wait for it. It makes this step with their weights, and joins them if they wait for its gradient."""
    PLAIN = auto()
    """The script does something that gosgd cannot follow, and runs as under torchrun."""


class Step:
    """What has happened since the beginning of a step.

    Attributes:
        forwarded: the models that have had a forward pass since the last backward pass.
        summed: those whose gradients the present backward pass has summed.
        with_own_buffers: the models in `summed` whose buffers have not been broadcast yet.
        updates: of the weights. A GAN has two in a step.
        has_updated: whether there has been one since the last backward pass.
        holds_sum: whether the gradients contain a sum over the ranks that no update has used yet.
        is_in_step: False once the script evaluates or saves, or its loader has ended.
        is_last_repeated: whether a resumed job has got its state at the end of this step.
    """

    def __init__(self, began_at: Position, has_updated: bool) -> None:
        self.began_at = began_at
        self.has_updated = has_updated
        self.updates = 0
        self.forwarded: list[DDPModel] = []
        self.summed: list[DDPModel] = []
        self.with_own_buffers: list[DDPModel] = []
        self.skips_work = self.is_in_further_batch = self.holds_sum = False
        self.is_in_step = not has_updated
        self.is_in_forward = self.is_in_backward = self.is_updating = False
        self.is_finish_queued = self.is_last_repeated = False

    @property
    def can_be_repeated(self) -> bool:
        """Whether the weights are those of the beginning of a step, from which all ranks could start again."""
        return not self.is_updating and (self.has_updated or not self.updates)


class Steps:
    """The state that the parts of the synchronous strategy share.

    Attributes:
        count: the updates that the weights contain.
    """

    def __init__(self) -> None:
        self.role = Role.STARTS
        self.count = 0
        self.present = Step(START, has_updated=True)

    @property
    def is_member(self) -> bool:
        """Whether this process takes part in the sums."""
        return self.role in (Role.TRAINS, Role.RESUMES)

    @property
    def trains(self) -> bool:
        """Whether this process has the job's weights, and makes its steps."""
        return self.role is Role.TRAINS

    @property
    def is_behind(self) -> bool:
        """Whether the job is past the present step."""
        return self.role is Role.REPEATS or self.role is Role.RESUMES

    @property
    def skips_work(self) -> bool:
        return self.present.skips_work

    @property
    def is_in_step(self) -> bool:
        return self.present.is_in_step

    @property
    def has_updated(self) -> bool:
        return self.present.has_updated

    @property
    def is_followed(self) -> bool:
        """Whether the training has begun, and gosgd has a part in it."""
        return self.role is not Role.STARTS and self.role is not Role.PLAIN
