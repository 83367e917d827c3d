"""Large board records, one per position, of which only the newest are kept."""

from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.ranks.status import Position

_HISTORY_BYTES = 2**31


class History:
    """The records whose names consist of `prefix` followed by a position."""

    def __init__(self, board: Board, prefix: str) -> None:
        self._board = board
        self._prefix = prefix

    def record(self, position: Position) -> str:
        return f"{self._prefix}{position}"

    def positions(self) -> list[Position]:
        names = [name.removeprefix(self._prefix) for name in self._board.names() if name.startswith(self._prefix)]
        return sorted(Position(*map(int, name.split("."))) for name in names)

    def remove_oldest(self) -> None:
        """Remove the oldest records until the rest fit into `_HISTORY_BYTES`. The newest is always kept."""
        size = 0
        for number, position in enumerate(reversed(self.positions())):
            size += self._board.size(self.record(position))
            if number and size > _HISTORY_BYTES:
                self._board.remove(self.record(position))
