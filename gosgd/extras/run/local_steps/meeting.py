"""Loads the consensus (the average of all ranks' weights) when a script evaluates or saves, and undoes that later.

A rank that needs the consensus at a position waits until the other ranks have reached that position. All ranks then
take part in an all-reduce, including those that continue training. One rank per host writes the result to the board, so
that a restarted script gets the same weights when it repeats the evaluation.
"""

import logging
import time
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.collectives.roll_call import Invitation, RollCalls, Team
from gosgd.extras.run.local_steps.weighted_mean import Contribution, weighted_mean
from gosgd.extras.run.ranks.history import History
from gosgd.extras.run.ranks.ranks import Presence, Ranks
from gosgd.extras.run.ranks.status import Position, Status
from gosgd.extras.run.ranks.tensor_records import decode, encode
from gosgd.extras.run.recovery.model_state import ModelState
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError
from gosgd.gossip.methods.gosgd import GoSGD

_log = logging.getLogger("gosgd")

_JOIN_TIMEOUT_S = 120.0
"""How long to wait for a rank at the position to join the all-reduce. Its script may be blocked elsewhere."""
_AHEAD_TIMEOUT_S = 10.0
"""Shorter timeout for a rank past the position: it may have left its loop, and gossip has spread its updates anyway."""
_BUCKET_TIMEOUT_S = 1800.0
"""Timeout for the all-reduce of one bucket, equal to torch's default timeout."""


class _Attendance(NamedTuple):
    wants: bool
    contribution: Contribution


def met_record(position: Position) -> str:
    """Return the name of the board record that marks the consensus at `position` as computed."""
    return f"met-{position}"


class ConsensusMeeting:
    """Temporarily replaces the model's local weights with the average over all ranks, for evaluation or saving.

    Args:
        model: a module that contains all exchanged modules.
        exchange: the worker's exchange. It is None in all but the first process of a multi-process worker.

    Attributes:
        is_loaded: True between `load` and `restore`, even if the script has modified the loaded weights.
    """

    def __init__(self, ranks: Ranks, model: nn.Module, exchange: Exchange | None) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._history = History(ranks.board, "consensus-")
        self.state = ModelState(model)
        self._exchange = exchange
        self._local_weights: dict[str, Tensor] = {}
        self._checksums: list[int] = []
        self._roll_calls = RollCalls(ranks, _BUCKET_TIMEOUT_S)
        self._is_averaging = False
        self._awaited: Position | None = None
        self._has_warned = False
        self.is_loaded = False

    # ---- swapping the model's weights

    def load(self, restart_s: float) -> None:
        """Back up the local weights, and load the averaged weights for this rank's current position.

        Args:
            restart_s: maximum time to wait for a rank that is restarting.
        """
        ranks = self._ranks
        position = ranks.own.position
        is_new = not (ranks.replays or self._board.has(met_record(position)))
        if is_new:
            self._await_others(position, restart_s)
        self.state.find_changes()
        self._local_weights = self.state.copy()
        has_consensus = is_new and self._join_all_reduce(position, self.state.device, wants=True)
        if not has_consensus and (consensus := self.read(position)) is not None:
            self.state.write(consensus)
        self._checksums = self.state.checksums()
        self.is_loaded = True
        ranks.own.wants = None
        ranks.own.met = position
        ranks.announce()

    def restore(self) -> None:
        """Restore the local weights, unless the script has modified the model, for example by loading a checkpoint."""
        if self.state.checksums() == self._checksums:
            self.state.write(self._local_weights)
        elif self._exchange is not None and self._exchange.traits.has_mass and self._ranks.own.has_weights:
            self._discard_old_weights(self._exchange)
        self._local_weights = {}
        self.is_loaded = False

    def _discard_old_weights(self, exchange: Exchange) -> None:
        """Consume pending gossip messages without changing the weights, so they cannot undo the script's edit."""
        self._local_weights = {}
        script_weights = self.state.copy()
        _receive(exchange)
        self.state.write(script_weights)

    def forget_own_weights(self) -> None:
        """Free the backup of the local weights, which is not needed after the last step."""
        self._local_weights = {}

    def close(self) -> None:
        self._roll_calls.close()

    # ---- averaged weights stored on the board

    def read(self, position: Position) -> dict[str, Tensor] | None:
        """Return the averaged weights stored for `position`, or else for the next stored position, or else None."""
        record = self._board.map(self._history.record(position))
        if record is None:
            kept = [one for one in self._history.positions() if one.training == position.training]
            later = [one for one in kept if one > position]
            record = self._board.map(self._history.record(later[0])) if later else None
            if not self._has_warned and self._ranks.own.generation and self._board.has(met_record(position)):
                self._has_warned = True
                _log.warning(
                    "the restarted rank %d repeats early evaluations with newer weights, because the original weights"
                    " are too large to keep; the best result that it tracks may differ from that of the other ranks",
                    self._ranks.rank,
                )
        return None if record is None else dict(zip(*decode(record), strict=True))

    def write(self, position: Position, weights: Mapping[str, Tensor], is_news: bool = True) -> None:
        """Store the averaged weights for `position` on the board, and evict old entries that exceed the size limit.

        Args:
            is_news: whether to send the record to other hosts, because at least one of them does not have it.
        """
        self._board.put_parts(self._history.record(position), *encode(list(weights), list(weights.values())), is_news)
        self._board.put_parts(met_record(position), 0, [], is_news)
        self._history.remove_oldest()

    # ---- computing the consensus

    def _handle_messages(self) -> None:
        """Keep merging and sending the exchange's messages while this rank is waiting."""
        if self._exchange is not None and self._ranks.own.has_weights:
            self._exchange.answer()

    def answer_joiners(self) -> None:
        """Send weights to a restarted worker, which needs them to reach the collective that this rank is blocked in."""
        ranks = self._ranks
        if not self.is_loaded and not self._is_averaging:
            others = ranks.others().items()
            if any(
                one and one.in_exchange and not one.has_weights and ranks.responds(rank, one) for rank, one in others
            ):
                self._handle_messages()

    def serve(self, is_waiting: bool) -> None:
        """Join the weight all-reduce that another rank has requested, if this rank has passed the requested position.

        Args:
            is_waiting: whether this rank is blocked. If so, it also serves requests for its current position. A running
                rank does not, because it may be about to request the same average itself.
        """
        own = self._ranks.own
        for status in self._ranks.others().values() if own.has_weights and not self._is_averaging else ():
            wanted = None if status is None else status.wants
            is_passed = wanted is not None and (wanted < own.position or (wanted == own.position and is_waiting))
            if wanted and is_passed and wanted != self._awaited and not self._board.has(met_record(wanted)):
                self.state.find_changes()
                # A blocked rank may be inside an NCCL collective. A second NCCL group could deadlock, so use the CPU.
                self._join_all_reduce(wanted, CPU if is_waiting else self.state.device, wants=False)

    def _await_others(self, position: Position, restart_s: float) -> None:
        ranks, board = self._ranks, self._board
        ranks.own.in_step = True
        ranks.announce()

        def is_late(rank: int, status: Status | None) -> bool:
            return (status is None or status.position < position) and ranks.is_awaited(rank, status, restart_s)

        def all_have_arrived() -> bool:
            others = ranks.others()
            has_begun = board.has(met_record(position)) or any(one and one.wants == position for one in others.values())
            return has_begun or not any(is_late(*other) for other in others.items())

        self._awaited = position
        ranks.wait(all_have_arrived, self._handle_messages)
        if self._exchange is not None and ranks.own.has_weights:
            _receive(self._exchange)
            self._exchange.check_weights()
        ranks.own.wants = position
        ranks.announce()

    def _join_all_reduce(self, position: Position, device: torch.device, wants: bool) -> bool:
        """Take part in the weight all-reduce for `position`, and return whether the model now holds the average."""
        ranks, exchange = self._ranks, self._exchange
        tensors = self.state.weights() | self.state.averages()
        has_weights = exchange is not None and ranks.own.has_weights and exchange.flat.nonfinite() is None
        mass = max(exchange.mass, 1) if exchange is not None and has_weights else 0
        asked_at = time.monotonic()

        def is_awaited(rank: int, status: Status | None) -> bool:
            if status is None or ranks.presence(rank, status) is not Presence.PRESENT:
                return False
            patience_s = _AHEAD_TIMEOUT_S if status.position > position else _JOIN_TIMEOUT_S
            return status.wants == position or (status.has_weights and time.monotonic() - asked_at < patience_s)

        def is_done() -> bool:
            wanting = (
                ranks.responds(rank, one) for rank, one in ranks.others().items() if one and one.wants == position
            )
            return self._board.has(met_record(position)) or not (wants or any(wanting))

        about = _Attendance(wants, Contribution.of(tensors, mass))
        candidates = lambda: sorted([ranks.rank, *ranks.others()])  # noqa: E731
        invitation = Invitation(f"meeting-{position}", "the consensus", about, device, candidates, is_awaited, is_done)
        self._is_averaging = True
        try:
            for team in self._roll_calls.attempts(invitation):
                try:
                    return self._average(position, team, wants)
                except GroupBrokenError as error:
                    team.give_up(str(error))
                    if wants:
                        self.state.write(self._local_weights)
            return False
        finally:
            self._is_averaging = False

    def _average(self, position: Position, team: Team, wants: bool) -> bool:
        ranks = self._ranks
        contributions = [entry.about.contribution for entry in team.entries.values()]
        self.state.count_as_weights(name for one in contributions for name in one.layouts)
        tensors = self.state.weights() | self.state.averages()
        has_mean = any(one.mass for one in contributions)  # False if all ranks with valid weights have failed or ended
        if wants:
            self.state.synchronize()
        if has_mean:
            weighted_mean(team, contributions, tensors, in_place=wants)
        requesters = {rank: entry for rank, entry in team.entries.items() if entry.about.wants}
        lower = [rank for rank, entry in requesters.items() if rank < ranks.rank and entry.host == ranks.own.host]
        # Wait until the result is on the board. Otherwise a rank that only contributes would see the request as still
        # open, and would start a second all-reduce that no other rank joins.
        writers = lower if wants else requesters
        ranks.wait(
            lambda: (
                self._board.has(met_record(position))
                or team.has_failed()
                or not any(team.has(rank, ranks.status(rank)) for rank in writers)
            )
        )
        if self._board.has(met_record(position)):
            return wants and has_mean
        if not wants:
            raise GroupBrokenError("no rank has recorded the consensus")
        others = {rank: status for rank, status in ranks.others().items() if status is not None and not status.ended}
        excluded = [rank for rank, one in others.items() if rank not in team.ranks and one.has_weights and one.in_step]
        if excluded := [rank for rank in excluded if ranks.responds(rank, others[rank])]:
            _log.warning(
                "the consensus (averaged) model of epoch %d excludes ranks %s, which are still inside a step",
                position.epoch,
                excluded,
            )
        is_news = not {status.host for status in others.values()} <= {entry.host for entry in requesters.values()}
        earlier = None if has_mean else self.read(max(self._history.positions(), default=position))
        self.write(position, earlier or tensors, is_news)
        return has_mean


def _receive(exchange: Exchange) -> None:
    """Merge the weights that have arrived. Unlike GoSGD's `answer`, this sends nothing."""
    if isinstance(exchange, GoSGD):
        exchange.receive()
    else:
        exchange.answer()
