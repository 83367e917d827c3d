"""Gives all ranks the same consensus model where a script evaluates or saves, and their own weights back afterwards.

The rank that wants the consensus of a position waits until the others have reached it. All take part in an all-reduce,
also if they train on. One rank of each host writes the mean to a file, so that a restarted script sees it again.
"""

from __future__ import annotations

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

_log = logging.getLogger("gosgd")

_ANSWER_S = 120.0
"""Time in which a rank that has reached a position answers. The script may be waiting for something else."""
_AHEAD_S = 10.0
"""The wait for a rank that is past the position. It may have left its loop, and gossip has spread its updates."""
_PIECE_S = 1800.0
"""Time for one piece of the all-reduce, as long as torch's default."""


class _Attendance(NamedTuple):
    wants: bool
    contribution: Contribution


def met_record(position: Position) -> str:
    """Return the name of the record which says that the consensus of a position has been computed."""
    return f"met-{position}"


class ConsensusMeeting:
    """Puts the mean of all ranks' weights into the model for an evaluation, and the own weights back afterwards.

    Args:
        model: contains all modules that are exchanged.
        exchange: None in the processes of a worker other than its first.

    Attributes:
        is_loaded: whether the model has the consensus, or what the script has made of it.
    """

    def __init__(self, ranks: Ranks, model: nn.Module, exchange: Exchange | None) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._history = History(ranks.board, "consensus-")
        self.state = ModelState(model)
        self._exchange = exchange
        self._own: dict[str, Tensor] = {}
        self._checksums: list[int] = []
        self._roll_calls = RollCalls(ranks, _PIECE_S)
        self._is_attending = False
        self._awaited: Position | None = None
        self._has_warned = False
        self.is_loaded = False

    # ---- the model

    def load(self, restart_s: float) -> None:
        """Give the model the consensus of this rank's position.

        Args:
            restart_s: longest wait for a rank that is restarted.
        """
        ranks = self._ranks
        position = ranks.own.position
        is_new = not (ranks.replays or self._board.has(met_record(position)))
        if is_new:
            self._await_others(position, restart_s)
        self.state.find_changes()
        self._own = self.state.copy()
        has_consensus = is_new and self._attend(position, self.state.device, wants=True)
        if not has_consensus and (consensus := self.read(position)) is not None:
            self.state.write(consensus)
        self._checksums = self.state.checksums()
        self.is_loaded = True
        ranks.own.wants = None
        ranks.own.met = position
        ranks.announce()

    def restore(self) -> None:
        """Give the model its own weights again, unless the script has changed the consensus, as by loading others."""
        if self.state.checksums() == self._checksums:
            self.state.write(self._own)
        elif self._exchange is not None and self._exchange.kind.has_mass and self._ranks.own.has_weights:
            self._discard_old_weights(self._exchange)
        self._own = {}
        self.is_loaded = False

    def _discard_old_weights(self, exchange: Exchange) -> None:
        """Receive pending gossip messages but keep the weights, so that they do not undo what the script loaded."""
        self._own = {}
        of_script = self.state.copy()
        exchange.receive()
        self.state.write(of_script)

    def forget_own_weights(self) -> None:
        """Free the copy for `restore`, after the last step."""
        self._own = {}

    def close(self) -> None:
        """End the connections to the other ranks."""
        self._roll_calls.close()

    # ---- records

    def read(self, position: Position) -> dict[str, Tensor] | None:
        """Return the consensus of a position, or else the first one after it. Return None if there is none."""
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
        """Keep the consensus of a position, and remove old ones that take too much space.

        Args:
            is_news: whether another host lacks it.
        """
        self._board.put_parts(self._history.record(position), *encode(list(weights), list(weights.values())), is_news)
        self._board.put_parts(met_record(position), 0, [], is_news)
        self._history.remove_oldest()

    # ---- computing the consensus

    def _answer(self) -> None:
        """Merge and send messages of the exchange, in a long wait."""
        if self._exchange is not None and self._ranks.own.has_weights:
            self._exchange.answer()

    def answer_joiners(self) -> None:
        """Send weights to a restarted worker, which needs them to reach the operation that this rank waits in."""
        ranks = self._ranks
        if not self.is_loaded and not self._is_attending:
            others = ranks.others().items()
            if any(
                one and one.in_exchange and not one.has_weights and ranks.responds(rank, one) for rank, one in others
            ):
                self._answer()

    def serve(self, is_waiting: bool) -> None:
        """Add this rank's weights to a consensus that another one wants.

        Args:
            is_waiting: whether this rank has stopped. Otherwise it may soon want the consensus of its position itself.
        """
        own = self._ranks.own
        for status in self._ranks.others().values() if own.has_weights and not self._is_attending else ():
            wanted = None if status is None else status.wants
            is_passed = wanted is not None and (wanted < own.position or (wanted == own.position and is_waiting))
            if wanted and is_passed and wanted != self._awaited and not self._board.has(met_record(wanted)):
                self.state.find_changes()
                # This rank may be waiting in an operation of NCCL, beside which a second group could deadlock.
                self._attend(wanted, CPU if is_waiting else self.state.device, wants=False)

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
        ranks.wait(all_have_arrived, self._answer)
        if self._exchange is not None and ranks.own.has_weights:
            self._exchange.receive()
            self._exchange.check_weights()
        ranks.own.wants = position
        ranks.announce()

    def _attend(self, position: Position, device: torch.device, wants: bool) -> bool:
        """Take part in the all-reduce for a position, and return whether it has given the model the consensus."""
        ranks, exchange = self._ranks, self._exchange
        tensors = self.state.weights() | self.state.averages()
        has_weights = exchange is not None and ranks.own.has_weights and exchange.flat.nonfinite() is None
        mass = max(exchange.mass, 1) if exchange is not None and has_weights else 0
        asked_at = time.monotonic()

        def is_awaited(rank: int, status: Status | None) -> bool:
            if status is None or ranks.presence(rank, status) is not Presence.PRESENT:
                return False
            patience_s = _AHEAD_S if status.position > position else _ANSWER_S
            return status.wants == position or (status.has_weights and time.monotonic() - asked_at < patience_s)

        def is_done() -> bool:
            wanting = (
                ranks.responds(rank, one) for rank, one in ranks.others().items() if one and one.wants == position
            )
            return self._board.has(met_record(position)) or not (wants or any(wanting))

        about = _Attendance(wants, Contribution.of(tensors, mass))
        candidates = lambda: sorted([ranks.rank, *ranks.others()])  # noqa: E731
        invitation = Invitation(f"meeting-{position}", "the consensus", about, device, candidates, is_awaited, is_done)
        self._is_attending = True
        try:
            for team in self._roll_calls.attempts(invitation):
                try:
                    return self._average(position, team, wants)
                except GroupBrokenError as error:
                    team.give_up(str(error))
                    if wants:
                        self.state.write(self._own)
            return False
        finally:
            self._is_attending = False

    def _average(self, position: Position, team: Team, wants: bool) -> bool:
        ranks = self._ranks
        contributions = [entry.about.contribution for entry in team.entries.values()]
        self.state.count_as_weights(name for one in contributions for name in one.layouts)
        tensors = self.state.weights() | self.state.averages()
        has_mean = any(one.mass for one in contributions)  # otherwise all ranks that had weights have died or ended
        if wants:
            self.state.synchronize()
        if has_mean:
            weighted_mean(team, contributions, tensors, in_place=wants)
        wanting = {rank: entry for rank, entry in team.entries.items() if entry.about.wants}
        lower = [rank for rank, entry in wanting.items() if rank < ranks.rank and entry.host == ranks.own.host]
        # Without the record, a rank that only serves would attend the same meeting again, and find nobody there.
        writers = lower if wants else wanting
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
        silent = [rank for rank, one in others.items() if rank not in team.ranks and one.has_weights and one.in_step]
        if silent := [rank for rank in silent if ranks.responds(rank, others[rank])]:
            _log.warning(
                "the consensus (averaged) model of epoch %d excludes ranks %s, which are still inside a step",
                position.epoch,
                silent,
            )
        is_news = not {status.host for status in others.values()} <= {entry.host for entry in wanting.values()}
        earlier = None if has_mean else self.read(max(self._history.positions(), default=position))
        self.write(position, earlier or tensors, is_news)
        return has_mean
