"""The rows of a check, their JSON file, and the short table that sums them up."""

import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any

from benchmarks.common import report

PASSED, FAILED, TIMED_OUT, NOT_RUN = "passed", "failed", "timed out", "not run"
MET, MISSED, MEASURED, NOT_MEASURED = "met", "missed", "measured", "not measured"
PROBLEMS = (FAILED, TIMED_OUT, NOT_RUN)
HEADER = ("check", "result", "target", "status")

Row = dict[str, Any]
"""Has a `part`, a `name` and a `status`. A row that passes or fails also has the `group` in which it is counted."""


class Results:
    """Rewrites the file whenever a row changes, so that an interrupted check keeps its rows. Threads may share it.

    Args:
        description: the entries `machine` and `settings` of the file.
    """

    def __init__(self, path: Path, description: Mapping[str, Any]) -> None:
        self._path, self._description = path, description
        self._rows: dict[str, Row] = {}
        self._lock = threading.Lock()

    @property
    def rows(self) -> list[Row]:
        return list(self._rows.values())

    def plan(self, part: str, name: str, **fields: Any) -> None:
        """Add a row that has not run yet."""
        self.update(name, part=part, status=NOT_RUN, **fields)

    def update(self, name: str, **fields: Any) -> None:
        with self._lock:
            self._rows.setdefault(name, {"name": name}).update(fields)
            draft = self._path.with_name(f"{self._path.name}.part")
            draft.write_text(report.compact_json({**self._description, "results": self.rows}))
            draft.replace(self._path)


def summary(rows: Sequence[Row]) -> list[list[str]]:
    """Return the lines of the table under `HEADER`: one for each group of commands, and one for each timing."""
    lines = []
    commands = sorted((row for row in rows if "group" in row), key=itemgetter("group"))
    for group, grouped in groupby(commands, itemgetter("group")):
        members = list(grouped)
        counts: Counter[str] = Counter()
        for row in members:
            counts.update(row.get("tests", {}))
            if "tests" not in row:
                counts[row["status"]] += 1
            elif row["status"] in PROBLEMS and not row["tests"].get(FAILED):
                counts["files unfinished"] += 1
        statuses = {row["status"] for row in members}
        status = next((problem for problem in PROBLEMS if problem in statuses), PASSED)
        lines.append([group, ", ".join(f"{count} {kind}" for kind, count in counts.items() if count), "pass", status])
    for row in rows:
        if "group" not in row:
            value = f"{report.spread(row['values']).text(3)} {row['unit']}".strip() if "values" in row else ""
            target = "" if row["target"] is None else f"at most {row['target']:g} {row['unit']}".strip()
            lines.append([row["name"], value, target, row["status"]])
    return lines


def notes(rows: Sequence[Row]) -> list[str]:
    """Name the kernel launches, the reasons for skipped tests, and each row that has a problem."""
    lines = [
        f"{row['name']}: {row['launches']} launches, which keep the GPU busy for {row['busy_ms']:.2f} ms"
        for row in rows
        if "launches" in row
    ]
    skips = sum((Counter(row.get("skips", {})) for row in rows), Counter[str]())
    lines += [f"{count} skipped: {reason}" for reason, count in skips.most_common()]
    for row in rows:
        if row["status"] in (*PROBLEMS, NOT_MEASURED):
            lines.append(f"{row['status']}: {row['name']}" + (f" ({row['reason']})" if row.get("reason") else ""))
    return lines
