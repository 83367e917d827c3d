"""The file of `--results`, from which a benchmark continues."""

import json
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any

from gosgd.utils.errors import UserError

Fields = dict[str, Any]


class RunFile[Outcome]:
    """Has a line for each finished run. A line with the machine precedes the timed runs of each command.

    Args:
        path: None keeps the outcomes only in memory.
        machine: the present one.
        key_of, outcome_of: read the fields of a trial and of an outcome.

    Attributes:
        outcomes: by the keys of their trials.
        machine: that of the last timed run, or the present one if the file names none.

    Raises:
        UserError: the file has other contents.
    """

    def __init__(
        self,
        path: Path | None,
        machine: Fields,
        key_of: Callable[[Fields], Hashable],
        outcome_of: Callable[..., Outcome],
    ) -> None:
        self._path = path
        self._key_of = key_of
        self._outcome_of = outcome_of
        self._present = self.machine = machine
        self._has_timed = False
        self.outcomes: dict[Hashable, Outcome] = {}
        try:
            for line in path.read_text().splitlines() if path is not None and path.exists() else ():
                self._take(json.loads(line))
        except ValueError, KeyError, TypeError:
            raise UserError(f"got {path} for --results, expected runs of this benchmark; name a new file") from None

    def _take(self, line: Fields) -> None:
        if "machine" in line:
            self.machine = line["machine"]
        else:
            self.outcomes[self._key_of(line["trial"])] = self._outcome_of(**line["outcome"])

    def add(self, trial: Fields, outcome: Fields, is_timed: bool) -> None:
        """Save a run."""
        lines: list[Fields] = [{"machine": self._present}] if is_timed and not self._has_timed else []
        self._has_timed |= is_timed
        for line in (*lines, {"trial": trial, "outcome": outcome}):
            self._take(line)
            if self._path is not None:
                with self._path.open("a") as file:
                    file.write(json.dumps(line) + "\n")
