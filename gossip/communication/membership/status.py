"""Worker status: `WorkerStatus` reads any worker's status, and `OwnStatus` writes this process's status.

Both are views of an array in shared memory (the control block). They cache nothing that another process can change.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import (
    HELD_MASS,
    LOST_STEPS,
    PROCESS_STEPS,
    STATE,
    STEP,
    STEPS_BEFORE_RESUME,
    UINT64_MASK,
    ControlBlock,
)
from gosgd.gossip.communication.membership.member import FinalModel, JobPhase, RangeRequest, State, StopReason

_NS_PER_SECOND = 1e9
_JOINING_STATE = int(State.JOINING)
_NEXT_STATES: dict[int, set[State]] = {
    State.ABSENT: {State.STARTING},
    State.STARTING: {State.JOINING, State.ACTIVE, State.GONE},
    State.JOINING: {State.ACTIVE, State.LEAVING, State.GONE},
    State.ACTIVE: {State.LEAVING, State.GONE},
    State.LEAVING: {State.GONE},
    State.GONE: set(),
}


class IllegalTransitionError(RuntimeError):
    """A worker attempted an invalid state transition, which indicates a bug in the exchange method."""


class ModelIdentity(NamedTuple):
    """Size and fingerprint that workers compare to check that they train the same model."""

    dimension: int  # number of elements in the flat weight vector
    fingerprint: int


class WorkerStatus:
    """Read-only view of a worker's state and counters in shared memory. It remains valid after the worker exits."""

    __slots__ = ("_control_block",)

    def __init__(self, words: ControlBlock) -> None:
        self._control_block = words

    # ---- life cycle

    @property
    def state(self) -> int:
        """The worker's `State` as a plain int, because corrupted memory may hold a value outside the enum."""
        return self._control_block[STATE]

    @property
    def started(self) -> bool:
        """Whether the worker has finished starting up."""
        return self._control_block[STATE] > State.STARTING

    @property
    def gone(self) -> bool:
        """Whether the worker has left the job cleanly. A killed worker keeps its last state instead."""
        return self._control_block[STATE] == State.GONE

    @property
    def finish(self) -> int:
        """Why the worker has stopped training, as a `StopReason` value."""
        return self._control_block[control_block.STOP_REASON]

    @property
    def finished(self) -> bool:
        """Whether the worker has stopped taking local steps."""
        return self.finish != StopReason.NOT_FINISHED

    @property
    def job_phase(self) -> int:
        """The `JobPhase` that this worker has reported."""
        return self._control_block[control_block.JOB_PHASE]

    @property
    def final_model(self) -> int:
        """Whether the worker holds the job's final model, is waiting for it, or neither, as a `FinalModel` value."""
        return self._control_block[control_block.FINAL_MODEL]

    @property
    def wants_snapshots(self) -> bool:
        """Whether the worker may still have to download samples of the last weights of other hosts."""
        return bool(self._control_block[control_block.WANTS_SNAPSHOTS])

    @property
    def bootstrap_peer(self) -> int | None:
        """Rank of the remote peer from which this joining worker has requested weights, if any."""
        word = self._control_block[control_block.BOOTSTRAP_PEER]
        return word - 1 if word else None

    @property
    def model(self) -> ModelIdentity | None:
        """Size and fingerprint of the worker's model, or None if the worker has not written them yet."""
        header = self._control_block
        if not header[control_block.MAGIC_INDEX]:
            return None
        return ModelIdentity(header[control_block.NUMEL], header[control_block.FINGERPRINT])

    @property
    def reads_gpu(self) -> bool:
        """Whether the worker can read messages from its peers' GPU memory. Constant once the worker has joined."""
        return bool(self._control_block[control_block.READS_GPU])

    @property
    def notes(self) -> int:
        """Version of the text that the worker publishes with `Transport.post_note`. Peers reread it after a change."""
        return self._control_block[control_block.NOTE_COUNT]

    @property
    def beat(self) -> int:
        """Heartbeat counter. It advances only if the exchange method uses the failure detector."""
        return self._control_block[control_block.HEARTBEAT]

    @property
    def load_notice(self) -> int:
        return self._control_block[control_block.LOAD_NOTICE]

    # ---- long transfers between hosts

    @property
    def transferred_bytes(self) -> int:
        """The bytes that the worker has read from other hosts, over TCP or RDMA."""
        return self._control_block[control_block.TRANSFERRED_BYTES]

    @property
    def chain_id(self) -> int:
        """Hash of the workers with which this one is ready to compute the final average, or 0."""
        return self._control_block[control_block.CHAIN_ID]

    @property
    def has_left_chain(self) -> bool:
        return self.chain_id == UINT64_MASK

    @property
    def averaged_elements(self) -> int:
        return self._control_block[control_block.AVERAGED_ELEMENTS]

    @property
    def relayed_elements(self) -> int:
        return self._control_block[control_block.RELAYED_ELEMENTS]

    @property
    def is_in_final_average(self) -> bool:
        """Whether the final model includes the worker's weights and mass, although no message has carried them."""
        return bool(self._control_block[control_block.IN_FINAL_AVERAGE])

    @property
    def has_handed_over(self) -> bool:
        return bool(self._control_block[control_block.HANDED_OVER]) or self.is_in_final_average

    # ---- steps

    @property
    def step(self) -> int:
        """Number of training steps behind the worker's current weights, including steps before this process started."""
        return self._control_block[STEP]

    @property
    def process_steps(self) -> int:
        """Number of local steps taken since this process started."""
        return self._control_block[PROCESS_STEPS]

    @property
    def part(self) -> int | None:
        """Local batch size of the last step if the workers split a global batch, otherwise None."""
        word = self._control_block[control_block.LOCAL_BATCH_SIZE]
        return word - 1 if word else None

    @property
    def earlier_steps(self) -> int:
        """Total steps of all workers before the job was resumed, as known to this worker."""
        return self._control_block[control_block.STEPS_BEFORE_RESUME]

    @property
    def lost_steps(self) -> int:
        """Number of steps lost because all workers failed. Only the worker that restarted training sets this."""
        return self._control_block[control_block.LOST_STEPS]

    @property
    def published_at(self) -> int:
        """Global step at which the worker last shared a snapshot of its weights for evaluation."""
        return self._control_block[control_block.PUBLISHED_STEP]

    def has_published(self, job_step: int) -> bool:
        """Return whether the worker last published its weights at exactly this global step."""
        return job_step > 0 and self.published_at == job_step

    @property
    def sent_bytes(self) -> int | None:
        """Bytes that this rank has sent since the start of training, if its trainer counts them."""
        word = self._control_block[control_block.SENT_BYTES]
        return word - 1 if word else None

    @property
    def published_sent_bytes(self) -> int | None:
        """The value of `sent_bytes` when the worker last published its weights."""
        word = self._control_block[control_block.PUBLISHED_SENT_BYTES]
        return word - 1 if word else None

    # ---- push-sum weight (called mass), stored as a fixed-point integer

    @property
    def initial_mass(self) -> int:
        """The worker's push-sum weight at start-up, which is 0 for workers that join a running job."""
        return self._control_block[control_block.INITIAL_MASS]

    @property
    def minted_mass(self) -> int:
        """Push-sum weight that the worker has added to the job because its own had almost reached zero."""
        return self._control_block[control_block.MINTED_MASS]

    @property
    def held_mass(self) -> int:
        """Current push-sum weight of the first block of the worker's model. Peers treat it as an estimate."""
        return self._control_block[HELD_MASS]

    @property
    def drift(self) -> float:
        """The worker's estimated distance from the mean weights, used for adaptive peer selection."""
        return self._control_block[control_block.DRIFT] / control_block.DRIFT_SCALE

    # ---- learning-rate compensation for message delays (gosgd.gossip.methods.gosgd.compensation)

    @property
    def update_weight(self) -> float:
        """Running sum over steps of (this worker's push-sum weight / mean over workers), to scale the learning rate."""
        return self._control_block[control_block.UPDATE_WEIGHT] / control_block.WEIGHT_SCALE

    def claim(self, checksum: int) -> int | None:
        """Return the worker's push-sum weight held + sent - received (mod 2^64). Peers sum these to get the total.

        Returns None during a concurrent write, or if the worker's list of training workers does not hash to `checksum`.
        """
        claim = self._control_block[control_block.MASS_CLAIM]
        return (
            claim
            if self._control_block[control_block.MASS_CLAIM_CHECKSUM] == (claim + checksum) & UINT64_MASK
            else None
        )

    # ---- timings for `rho: auto` and `period: auto`, which are 0 until measured

    @property
    def step_s(self) -> float:
        """Duration of a local step, excluding communication."""
        return self._control_block[control_block.STEP_NS] / _NS_PER_SECOND

    @property
    def message_s(self) -> float:
        """Time that the worker needs to send one message and merge one message."""
        return self._control_block[control_block.MESSAGE_NS] / _NS_PER_SECOND

    def wants_exact(self, block: int) -> bool:
        return self.range_request(block) == RangeRequest.EXACT

    def range_request(self, block: int) -> RangeRequest:
        return RangeRequest(self._control_block[control_block.RANGE_REQUESTS] >> 2 * block & 3)

    @property
    def link_interval_s(self) -> float:
        """Shortest interval between messages from one remote peer that the worker's network link can sustain."""
        return self._control_block[control_block.LINK_INTERVAL_NS] / _NS_PER_SECOND

    @property
    def period_s(self) -> float:
        """Mean time from one step to the next, including communication and pauses."""
        return self._control_block[control_block.PERIOD_NS] / _NS_PER_SECOND

    @property
    def push_interval_s(self) -> float:
        """Shortest interval between the worker's pushes of all blocks that its network link can sustain."""
        return self._control_block[control_block.PUSH_INTERVAL_NS] / _NS_PER_SECOND

    @property
    def planned_pushes(self) -> float:
        """Sum of the worker's push rate over its steps, without `planned_host_pushes`."""
        return self._control_block[control_block.PLANNED_PUSHES] / control_block.PUSH_SCALE

    @property
    def planned_host_pushes(self) -> float:
        """Sum over the worker's steps of the rate of its separate pushes within its host."""
        return self._control_block[control_block.PLANNED_HOST_PUSHES] / control_block.PUSH_SCALE


# The functions below run after every training step. For speed, they bypass the properties of `WorkerStatus`.


def steps_in_weights(control_blocks: Iterable[ControlBlock]) -> int:
    """Return the steps reflected in the weights: this run's steps, plus steps before a resume, minus lost steps."""
    total_steps = resumed_steps = lost_steps = 0
    for header in control_blocks:
        total_steps += header[PROCESS_STEPS]
        if header[STEPS_BEFORE_RESUME] > resumed_steps:
            resumed_steps = header[STEPS_BEFORE_RESUME]
        if header[LOST_STEPS] > lost_steps:
            lost_steps = header[LOST_STEPS]
    return total_steps + resumed_steps - lost_steps


def total_steps_and_mass(statuses: Iterable[WorkerStatus]) -> tuple[int, int]:
    steps = 0
    mass = 0
    for status in statuses:
        header = status._control_block
        steps += header[PROCESS_STEPS]
        mass += header[HELD_MASS]
    return steps, mass


def any_joining(statuses: Iterable[WorkerStatus]) -> bool:
    """Return whether any of the workers is waiting for weights."""
    for status in statuses:  # noqa: SIM110 (a generator takes twice as long)
        if status._control_block[STATE] == _JOINING_STATE:
            return True
    return False


class OwnStatus(WorkerStatus):
    """Writable status of this process. No other object may write the status.

    Transitions to the current state are no-ops, and invalid transitions raise `IllegalTransitionError`.
    """

    __slots__ = ("_blocks", "_missing_blocks")

    def __init__(self, words: ControlBlock, blocks: int = 1) -> None:
        super().__init__(words)
        self._blocks = blocks
        self._missing_blocks = set(range(blocks))

    # ---- transitions

    def become_starting(self, model: ModelIdentity) -> None:
        """Enter the STARTING state, and share the model's size and hash so that peers can detect a different model."""
        self._transition_to(State.STARTING)
        self._control_block[control_block.NUMEL] = model.dimension
        self._control_block[control_block.FINGERPRINT] = model.fingerprint
        self._control_block[control_block.MAGIC_INDEX] = control_block.MAGIC

    def become_joining(self) -> None:
        """Enter the JOINING state, which signals the peers to send their weights to this worker."""
        self._transition_to(State.JOINING)

    def become_active(self) -> None:
        """Start exchanging messages. A joining worker needs weights first, or it would spread an untrained model."""
        if self.state == State.JOINING and self._missing_blocks:
            raise IllegalTransitionError(
                f"a joining worker cannot become active without weights; blocks {sorted(self._missing_blocks)} have"
                " not arrived"
            )
        self._transition_to(State.ACTIVE)

    def become_leaving(self) -> None:
        """Enter the LEAVING state, which signals the peers to send no more push-sum weight to this worker."""
        self._transition_to(State.LEAVING)

    def become_gone(self) -> None:
        """Enter the GONE state, which signals the peers that this worker will read no more messages."""
        self._transition_to(State.GONE)

    def _transition_to(self, state: State) -> None:
        current_state = self.state
        if state == current_state:
            return
        if state not in _NEXT_STATES[current_state]:
            raise IllegalTransitionError(
                f"a worker in state {State(current_state).name} cannot enter state {state.name}"
            )
        self._control_block[STATE] = state

    # ---- receiving weights while joining

    def is_missing_block(self, block: int) -> bool:
        """Return whether this worker is joining and has not received the given weight block yet."""
        return self.state == State.JOINING and block in self._missing_blocks

    def join_again(self) -> None:
        """Return to JOINING to replace a diverged model with a peer's model. The push-sum weight is kept."""
        if self.state != State.ACTIVE:
            raise IllegalTransitionError(f"a worker in state {State(self.state).name} cannot join again")
        self._missing_blocks = set(range(self._blocks))
        self._control_block[STATE] = State.JOINING

    def receive_block(self, block: int) -> None:
        """Mark a weight block as received. The joining worker becomes active once it has all blocks."""
        self._missing_blocks.discard(block)
        if not self._missing_blocks:
            self.become_active()

    def activate_with_local_weights(self) -> None:
        """Enter the ACTIVE state without waiting for a peer's weights, for example because no live peer has any."""
        self._missing_blocks.clear()
        self.become_active()

    # ---- setters

    def set_stop_reason(self, reason: int) -> None:
        """Record why this worker stopped training, as a `StopReason` value."""
        self._control_block[control_block.STOP_REASON] = reason

    def set_job_phase(self, phase: JobPhase) -> None:
        self._control_block[control_block.JOB_PHASE] = phase

    def set_final_model(self, value: FinalModel) -> None:
        self._control_block[control_block.FINAL_MODEL] = value

    def set_bootstrap_peer(self, rank: int | None) -> None:
        self._control_block[control_block.BOOTSTRAP_PEER] = 0 if rank is None else rank + 1

    def set_reads_gpu(self, reads: bool) -> None:
        """Record whether this worker can read its peers' GPU memory. Call this before `Transport.appear`."""
        self._control_block[control_block.READS_GPU] = reads

    def add_note(self) -> None:
        """Signal peers to reread the text from `Transport.post_note`. Call this after the text has been written."""
        self._control_block[control_block.NOTE_COUNT] += 1

    def advance_heartbeat(self) -> None:
        """Change the heartbeat counter. Calls from several threads may count as one."""
        self._control_block[control_block.HEARTBEAT] += 1

    def set_load_notice(self, notice: int) -> None:
        self._control_block[control_block.LOAD_NOTICE] = notice

    def set_steps(self, step: int, process_steps: int) -> None:
        header = self._control_block
        header[STEP] = step
        header[PROCESS_STEPS] = process_steps

    def set_local_batch_size(self, samples: int) -> None:
        """Record this worker's share of the global batch. It is stored plus 1, because 0 means unset."""
        self._control_block[control_block.LOCAL_BATCH_SIZE] = samples + 1

    def set_earlier_steps(self, steps: int) -> None:
        self._control_block[control_block.STEPS_BEFORE_RESUME] = steps

    def set_lost_steps(self, steps: int) -> None:
        self._control_block[control_block.LOST_STEPS] = steps

    def set_sent_bytes(self, nbytes: int | None) -> None:
        self._control_block[control_block.SENT_BYTES] = 0 if nbytes is None else nbytes + 1

    def set_chain_id(self, chain_id: int) -> None:
        self._control_block[control_block.CHAIN_ID] = chain_id

    def withdraw_from_chain(self) -> None:
        self.set_chain_id(UINT64_MASK)

    def set_averaged_elements(self, count: int) -> None:
        self._control_block[control_block.AVERAGED_ELEMENTS] = count

    def set_relayed_elements(self, count: int) -> None:
        self._control_block[control_block.RELAYED_ELEMENTS] = count

    def commit_final_average(self) -> None:
        self._control_block[control_block.IN_FINAL_AVERAGE] = 1

    def confirm_hand_over(self) -> None:
        self._control_block[control_block.HANDED_OVER] = 1

    def set_wants_snapshots(self, wanted: bool) -> None:
        self._control_block[control_block.WANTS_SNAPSHOTS] = wanted

    def set_published_at(self, job_step: int) -> None:
        """Record the global step of the published weights. Call this after they have been written."""
        self._control_block[control_block.PUBLISHED_SENT_BYTES] = self._control_block[control_block.SENT_BYTES]
        self._control_block[control_block.PUBLISHED_STEP] = job_step

    def set_initial_mass(self, mass_units: int) -> None:
        """Record the initial push-sum weight. Call this before `Transport.appear` makes the worker visible to peers."""
        self._control_block[control_block.INITIAL_MASS] = mass_units

    def add_minted_mass(self, mass_units: int) -> None:
        self._control_block[control_block.MINTED_MASS] += mass_units

    def set_held_mass(self, mass_units: int) -> None:
        self._control_block[HELD_MASS] = mass_units

    def set_drift(self, drift: float) -> None:
        self._control_block[control_block.DRIFT] = int(drift * control_block.DRIFT_SCALE)

    def set_update_weight(self, weight: float) -> None:
        self._control_block[control_block.UPDATE_WEIGHT] = int(weight * control_block.WEIGHT_SCALE)

    def set_mass_claim(self, mass_units: int, checksum: int) -> None:
        """Share this worker's push-sum weight held + sent - received, from which peers compute the job's total.

        `checksum` hashes the list of training workers, so that peers with a different list ignore the value.
        """
        self._control_block[control_block.MASS_CLAIM] = mass_units & UINT64_MASK
        self._control_block[control_block.MASS_CLAIM_CHECKSUM] = (mass_units + checksum) & UINT64_MASK

    def set_timings(self, step_s: float, message_s: float) -> None:
        """Record the step time and the message time, each clamped to at least 1 ns because 0 means unmeasured."""
        self._control_block[control_block.MESSAGE_NS] = max(1, round(message_s * _NS_PER_SECOND))
        self.set_step_s(step_s)

    def set_step_s(self, step_s: float) -> None:
        """Record the step time, clamped to at least 1 ns because 0 means unmeasured."""
        self._control_block[control_block.STEP_NS] = max(1, round(step_s * _NS_PER_SECOND))

    def set_link_timings(self, period_s: float, push_interval_s: float) -> None:
        self._control_block[control_block.PERIOD_NS] = max(1, round(period_s * _NS_PER_SECOND))
        self._control_block[control_block.PUSH_INTERVAL_NS] = math.ceil(push_interval_s * _NS_PER_SECOND)

    def add_planned_pushes(self, in_job: float, in_host: float) -> None:
        self._control_block[control_block.PLANNED_PUSHES] += round(in_job * control_block.PUSH_SCALE)
        self._control_block[control_block.PLANNED_HOST_PUSHES] += round(in_host * control_block.PUSH_SCALE)

    def set_range_request(self, block: int, request: RangeRequest) -> None:
        self._control_block[control_block.RANGE_REQUESTS] ^= (request ^ self.range_request(block)) << 2 * block

    def set_link_interval_s(self, seconds: float) -> None:
        self._control_block[control_block.LINK_INTERVAL_NS] = round(seconds * _NS_PER_SECOND)
