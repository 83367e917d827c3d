"""Status of a member: `WorkerStatus` reads that of any member, and `OwnStatus` writes that of this process.

Both are views of the header of the control words. They cache nothing that another process can change.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import (
    DONE,
    EARLIER,
    HELD,
    LOST,
    MASK,
    STATE,
    STEP,
    ControlBlock,
)
from gosgd.gossip.communication.membership.member import FinalModel, JobPhase, State, StopReason

_NANOSECONDS = 1e9
_JOINING = int(State.JOINING)
_NEXT_STATES: dict[int, set[State]] = {
    State.ABSENT: {State.STARTING},
    State.STARTING: {State.JOINING, State.ACTIVE, State.GONE},
    State.JOINING: {State.ACTIVE, State.LEAVING, State.GONE},
    State.ACTIVE: {State.LEAVING, State.GONE},
    State.LEAVING: {State.GONE},
    State.GONE: set(),
}


class IllegalTransitionError(RuntimeError):
    """A member tried to enter a state that it must not enter. This is a defect of the exchange method."""


class ModelIdentity(NamedTuple):
    """What two workers compare to find out whether they train the same model."""

    dimension: int
    fingerprint: int


class WorkerStatus:
    """Read-only status of a member, which may be another process or may have ended.

    Args:
        words: control words of the member.
    """

    __slots__ = ("_words",)

    def __init__(self, words: ControlBlock) -> None:
        self._words = words

    # ---- life cycle

    @property
    def state(self) -> int:
        """The `State` of the member. It is a plain number, because damaged memory may hold any value."""
        return self._words[STATE]

    @property
    def started(self) -> bool:
        """Whether the member has completed its start."""
        return self._words[STATE] > State.STARTING

    @property
    def gone(self) -> bool:
        """Whether the member has left the job. A member that was killed keeps its last state."""
        return self._words[STATE] == State.GONE

    @property
    def finish(self) -> int:
        """The reason why the member makes no more local steps, as a value of `StopReason`."""
        return self._words[control_block.FINISHED]

    @property
    def finished(self) -> bool:
        """Whether the member makes no more local steps."""
        return self.finish != StopReason.NOT_FINISHED

    @property
    def job_phase(self) -> int:
        """The `JobPhase` that this member has reported."""
        return self._words[control_block.JOB]

    @property
    def final_model(self) -> int:
        """The member's value of `FinalModel`."""
        return self._words[control_block.FINAL_MODEL]

    @property
    def bootstrap_peer(self) -> int | None:
        """The rank of the member of another host from which this joining member wants its weights, if any."""
        word = self._words[control_block.SPONSOR]
        return word - 1 if word else None

    @property
    def model(self) -> ModelIdentity | None:
        """The model of the member, or None if it has not described it yet."""
        words = self._words
        if not words[control_block.VALID]:
            return None
        return ModelIdentity(words[control_block.DIMENSION], words[control_block.FINGERPRINT])

    @property
    def reads_gpu(self) -> bool:
        """Whether the member reads messages in the GPU memory of others. The value is final once it has appeared."""
        return bool(self._words[control_block.READS_GPU])

    @property
    def notes(self) -> int:
        """The number of notes that the member has posted."""
        return self._words[control_block.NOTE]

    @property
    def beat(self) -> int:
        """A number that grows while the process runs, if its method needs to know that."""
        return self._words[control_block.BEAT]

    # ---- steps

    @property
    def step(self) -> int:
        """The number of local steps that the member's weights contain."""
        return self._words[STEP]

    @property
    def process_steps(self) -> int:
        """The number of local steps that this process has made."""
        return self._words[DONE]

    @property
    def part(self) -> int | None:
        """The member's samples in its last step if the members divide one batch, and otherwise None."""
        word = self._words[control_block.PART]
        return word - 1 if word else None

    @property
    def earlier_steps(self) -> int:
        """The steps of all workers in the earlier job that this job resumes, as far as the member knows."""
        return self._words[control_block.EARLIER]

    @property
    def lost_steps(self) -> int:
        """The steps that no weights contain because all workers died. Only the member that began again knows them."""
        return self._words[control_block.LOST]

    @property
    def published_at(self) -> int:
        """The step of the job at which the member last published its weights."""
        return self._words[control_block.PUBLISHED_AT]

    def has_published(self, job_step: int) -> bool:
        """Return whether the member's newest weights were published at exactly this step of the job."""
        return job_step > 0 and self.published_at == job_step

    # ---- mass

    @property
    def initial_mass(self) -> int:
        """The shares with which the member began. Only founders have any."""
        return self._words[control_block.INITIAL]

    @property
    def minted_mass(self) -> int:
        """The shares that the member has added because it held almost none."""
        return self._words[control_block.MINTED]

    @property
    def held_mass(self) -> int:
        """The shares of the first block that the member holds. This is a hint; the ledger does not use it."""
        return self._words[HELD]

    @property
    def drift(self) -> float:
        """The member's estimate of its distance from the mean, which adaptive peers use."""
        return self._words[control_block.DRIFT] / control_block.DRIFT_SCALE

    # ---- values for the compensation of delays (gosgd.gossip.methods.gosgd.compensation)

    @property
    def update_weight(self) -> float:
        """The sum of the weights of the member's updates."""
        return self._words[control_block.UPDATE_WEIGHT] / control_block.WEIGHT_SCALE

    def claim(self, checksum: int) -> int | None:
        """Return the member's claim to mass, modulo 2^64. It is None if it has another checksum or is being written."""
        claim = self._words[control_block.CLAIM]
        return claim if self._words[control_block.CLAIM_CHECK] == (claim + checksum) & MASK else None

    # ---- measurements for `rho: auto` and `period: auto`, which are 0 until the member has made them

    @property
    def step_s(self) -> float:
        """The duration of the member's local steps, without the exchange."""
        return self._words[control_block.STEP_NS] / _NANOSECONDS

    @property
    def message_s(self) -> float:
        """The time that the member needs to send one message and to merge one."""
        return self._words[control_block.MESSAGE_NS] / _NANOSECONDS

    @property
    def link_interval_s(self) -> float:
        """The time between two messages from one worker of another host that the member's link can carry."""
        return self._words[control_block.LINK_INTERVAL_NS] / _NANOSECONDS


# The next functions run after every step, where a call of a property for each peer would be a quarter of the time.


def contained_steps(members: Iterable[ControlBlock]) -> int:
    """Return the sum of `process_steps`, plus the largest `earlier_steps`, minus the largest `lost_steps`."""
    made = earlier = lost = 0
    for words in members:
        made += words[DONE]
        if words[EARLIER] > earlier:
            earlier = words[EARLIER]
        if words[LOST] > lost:
            lost = words[LOST]
    return made + earlier - lost


def total_steps_and_mass(statuses: Iterable[WorkerStatus]) -> tuple[int, int]:
    """Return the sums of `process_steps` and of `held_mass`."""
    steps = 0
    mass = 0
    for status in statuses:
        words = status._words
        steps += words[DONE]
        mass += words[HELD]
    return steps, mass


def any_joining(statuses: Iterable[WorkerStatus]) -> bool:
    """Return whether any of the members waits for weights."""
    for status in statuses:  # noqa: SIM110 (a generator takes twice as long)
        if status._words[STATE] == _JOINING:
            return True
    return False


class OwnStatus(WorkerStatus):
    """Status of this process, and the only writer of it.

    A method that changes the state does nothing if the member is in that state already. It raises
    `IllegalTransitionError` if the new state cannot follow the present one.

    Args:
        words: control words of this member.
        blocks: number of blocks that the weights are split into.
    """

    __slots__ = ("_blocks", "_missing_blocks")

    def __init__(self, words: ControlBlock, blocks: int = 1) -> None:
        super().__init__(words)
        self._blocks = blocks
        self._missing_blocks = set(range(blocks))

    # ---- transitions

    def become_starting(self, model: ModelIdentity) -> None:
        """Describe the model and mark the control words as valid."""
        self._enter(State.STARTING)
        self._words[control_block.DIMENSION] = model.dimension
        self._words[control_block.FINGERPRINT] = model.fingerprint
        self._words[control_block.VALID] = control_block.MAGIC

    def become_joining(self) -> None:
        """Ask the peers for weights."""
        self._enter(State.JOINING)

    def become_active(self) -> None:
        """Begin to exchange. A joining member needs weights first, or it would spread an untrained model."""
        if self.state == State.JOINING and self._missing_blocks:
            raise IllegalTransitionError(
                f"a joining worker cannot become active without weights; blocks {sorted(self._missing_blocks)} have"
                " not arrived"
            )
        self._enter(State.ACTIVE)

    def become_leaving(self) -> None:
        """Tell the peers that this member takes no further mass."""
        self._enter(State.LEAVING)

    def become_gone(self) -> None:
        """Tell the peers that this member reads no further message."""
        self._enter(State.GONE)

    def _enter(self, state: State) -> None:
        present = self.state
        if state == present:
            return
        if state not in _NEXT_STATES[present]:
            raise IllegalTransitionError(f"a worker in state {State(present).name} cannot enter state {state.name}")
        self._words[STATE] = state

    # ---- weights of a joining member

    def lacks(self, block: int) -> bool:
        """Return whether this member is joining and has not received a block of the weights yet."""
        return self.state == State.JOINING and block in self._missing_blocks

    def join_again(self) -> None:
        """Ask the peers for weights in place of this active member's own, which have diverged. It keeps its mass."""
        if self.state != State.ACTIVE:
            raise IllegalTransitionError(f"a worker in state {State(self.state).name} cannot join again")
        self._missing_blocks = set(range(self._blocks))
        self._words[STATE] = State.JOINING

    def receive_block(self, block: int) -> None:
        """Record that a joining member has received a block. With the last block it becomes active."""
        self._missing_blocks.discard(block)
        if not self._missing_blocks:
            self.become_active()

    def begin_again(self) -> None:
        """Become active with weights that the caller has provided, for example because no living worker has any."""
        self._missing_blocks.clear()
        self.become_active()

    # ---- other values

    def set_finish(self, reason: int) -> None:
        """Report a value of `StopReason`."""
        self._words[control_block.FINISHED] = reason

    def set_job_phase(self, phase: JobPhase) -> None:
        """Report that the job has begun, or that this member has ended it."""
        self._words[control_block.JOB] = phase

    def set_final_model(self, value: FinalModel) -> None:
        """Set `final_model`."""
        self._words[control_block.FINAL_MODEL] = value

    def set_sponsor(self, rank: int | None) -> None:
        """Set `bootstrap_peer`."""
        self._words[control_block.SPONSOR] = 0 if rank is None else rank + 1

    def set_reads_gpu(self, reads: bool) -> None:
        """Report whether this member can read the GPU memory of others. Call it before the member appears."""
        self._words[control_block.READS_GPU] = reads

    def add_note(self) -> None:
        """Increase `notes`, after the note has been written."""
        self._words[control_block.NOTE] += 1

    def add_beat(self) -> None:
        """Increase `beat`. Only one thread may call this."""
        self._words[control_block.BEAT] += 1

    def set_steps(self, step: int, made: int) -> None:
        """Set `step` and `process_steps`."""
        words = self._words
        words[STEP] = step
        words[DONE] = made

    def set_part(self, samples: int) -> None:
        """Set `part`. This also tells readers that `step` is the step of the job."""
        self._words[control_block.PART] = samples + 1

    def set_earlier_steps(self, steps: int) -> None:
        """Set `earlier_steps`."""
        self._words[control_block.EARLIER] = steps

    def set_lost_steps(self, steps: int) -> None:
        """Set `lost_steps`."""
        self._words[control_block.LOST] = steps

    def set_published_at(self, job_step: int) -> None:
        """Set `published_at`, after the weights have been published."""
        self._words[control_block.PUBLISHED_AT] = job_step

    def set_initial_mass(self, shares: int) -> None:
        """Set `initial_mass`. Call it before the member appears."""
        self._words[control_block.INITIAL] = shares

    def add_minted_mass(self, shares: int) -> None:
        """Add to `minted_mass`."""
        self._words[control_block.MINTED] += shares

    def set_held_mass(self, shares: int) -> None:
        """Set `held_mass`."""
        self._words[HELD] = shares

    def set_drift(self, drift: float) -> None:
        """Set `drift`."""
        self._words[control_block.DRIFT] = int(drift * control_block.DRIFT_SCALE)

    def set_update_weight(self, weight: float) -> None:
        """Set `update_weight`."""
        self._words[control_block.UPDATE_WEIGHT] = int(weight * control_block.WEIGHT_SCALE)

    def set_claim(self, shares: int, checksum: int) -> None:
        """Set `claim`, with the checksum of the workers that it counts."""
        self._words[control_block.CLAIM] = shares & MASK
        self._words[control_block.CLAIM_CHECK] = (shares + checksum) & MASK

    def set_costs(self, step_s: float, message_s: float) -> None:
        """Set `step_s` and `message_s`. Neither becomes 0, which would mean that it is unknown."""
        self._words[control_block.MESSAGE_NS] = max(1, round(message_s * _NANOSECONDS))
        self.set_step_s(step_s)

    def set_step_s(self, step_s: float) -> None:
        """Set `step_s`, which does not become 0."""
        self._words[control_block.STEP_NS] = max(1, round(step_s * _NANOSECONDS))

    def set_link_interval_s(self, seconds: float) -> None:
        """Set `link_interval_s`."""
        self._words[control_block.LINK_INTERVAL_NS] = round(seconds * _NANOSECONDS)
