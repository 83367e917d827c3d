"""Tracks whether a DDP script's process takes part in the weight exchange. After a restart it must catch up first."""

from collections.abc import Callable
from enum import Enum, auto

from gosgd.extras.run.local_steps.meeting import ConsensusMeeting
from gosgd.extras.run.ranks.ranks import RESTART_S, Presence, Ranks
from gosgd.extras.run.ranks.status import Position, Status
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.first_weights import JobOverError
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.replicated_exchange import ReplicatedExchange
from gosgd.gossip.weights.added_tensors import REASON_OUTSIDE_MODEL


class ExchangeState(Enum):
    """Whether a process takes part in the exchange of weights.

    REPLAYS --has reached the job--> JOINS --weights arrive--> TRAINS --> LEFT
       ^                               |
       +------the job has moved on-----+
    """

    REPLAYS = auto()
    """The process has not received the job's weights, so its steps have no effect on the job."""
    JOINS = auto()
    """The process is waiting for a peer's weights."""
    TRAINS = auto()
    LEFT = auto()


class ExchangeMembership:
    """Joins and leaves an exchange on behalf of a DDP script.

    Attributes:
        member: the worker's exchange. It is None in all but the first process of a multi-process worker.
        first_steps: number of steps for which the script's initial weights were already trained.
    """

    def __init__(self, ranks: Ranks, exchange: Exchange | ReplicatedExchange) -> None:
        self._ranks = ranks
        self._exchange = exchange
        self.member = exchange.exchange if isinstance(exchange, ReplicatedExchange) else exchange
        self.state = ExchangeState.REPLAYS
        self.first_steps = 0
        (exchange if isinstance(exchange, ReplicatedExchange) else exchange.hooks).defer_start()
        if self.member is not None:  # `ConsensusMeeting` swaps weights and handles the script's loads itself
            self.member.watches_loads = False
            self.member.added.stopping_reasons.discard(REASON_OUTSIDE_MODEL)  # DDP does not average them
            self.member.added.compares_copies = False  # nor does it compare frozen parameters

    def join(self, is_too_late: Callable[[], bool]) -> None:
        """Start the exchange, and wait until this worker has the job's current weights.

        Args:
            is_too_late: returns True to abort the wait. This avoids a deadlock: peers send no weights during an
                evaluation, and may be waiting there for this rank.
        """
        ranks, member = self._ranks, self.member

        def is_interrupted() -> bool:
            ranks.while_waiting()
            with ranks.group.alone():
                return self.state is ExchangeState.JOINS and is_too_late()

        self.state = ExchangeState.JOINS
        try:
            self._exchange.start(self.first_steps, is_interrupted)
            has_joined = ranks.group.agree(lambda: member is not None and member.status.state == State.ACTIVE)
        except JobOverError:
            has_joined = False
        self.state = ExchangeState.TRAINS if has_joined else ExchangeState.REPLAYS
        ranks.own.has_weights = has_joined and member is not None

    def abandon(self) -> None:
        """Leave the exchange immediately, so that the other workers do not wait for this one when they finish."""
        self._exchange.abandon()
        self.state = ExchangeState.LEFT
        self._ranks.own.in_exchange = self._ranks.own.has_weights = False
        self._ranks.announce()

    def leave(self, meeting: ConsensusMeeting, end: Position) -> None:
        """End the exchange with the latest averaged weights as its result. The script's model is left unchanged."""
        ranks, member, state = self._ranks, self.member, meeting.state
        last_meeting = ranks.own.position
        flat = self._exchange.flat
        # If the script has cast or moved the model, it no longer aliases the flat vector, so back up the vector.
        vector = flat.vector.to("cpu", copy=True) if flat.forget_moved_model() else None
        meeting.forget_own_weights()
        if not ranks.own.has_weights:
            self.abandon()
        ranks.move_to(end)
        if member is not None and self.state is not ExchangeState.LEFT:
            ranks.wait(lambda: not any(self._is_late(*other, end) for other in ranks.others().items()))
            script_weights = state.copy()
            consensus = meeting.read(last_meeting) or script_weights
            state.write(consensus)
            member.flat.synchronize()
            last = member.departure.leave(RESTART_S)
            state.write(consensus)  # undo late messages, so the checkpoint has the weights that the script saw
            if vector is not None:
                flat.load(vector)
            member.flat.synchronize()
            member.departure.release(last)
            state.write(script_weights)
        self.abandon()
        self._exchange.holds_consensus = ranks.rank == 0

    def _is_late(self, rank: int, status: Status | None, end: Position) -> bool:
        if status is None or status.position >= end:
            return False
        presence = self._ranks.presence(rank, status)
        catches_up = presence is Presence.RETURNING and self._ranks.is_running(rank, status)
        return presence is Presence.PRESENT or (catches_up and status.in_exchange)
