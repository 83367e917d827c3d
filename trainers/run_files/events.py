"""Writes the failures and restarts of a run to events.jsonl, and finds those that its summary must report."""

import json
import time

from typing_extensions import TypedDict

from gosgd.trainers.run_files.run_directory import RunDirectory, read_lines
from gosgd.utils.atomic_files import append_line

_FILE_NAME = "events.jsonl"


class EventSummary(TypedDict, total=False):
    """Entries of the summary. Each is present only if the run has had such an event."""

    unresponsive_workers: list[int]  # ranks that a launcher has killed, because the job could not end
    lost_steps: int  # counted in `steps_total`, but destroyed by a failure and not repeated
    stale_workers: list[int]  # ranks of gossip workers that have resumed from a peer's newer weights
    snapshot_restarts: list[int]  # the global steps from whose weights all workers have restarted without a checkpoint


def record_event(directory: RunDirectory, event: str, **details: int) -> None:
    append_line(directory.path / _FILE_NAME, json.dumps({"time": time.time(), "event": event, **details}))


def add_events[Summary: EventSummary](summary: Summary, directory: RunDirectory) -> Summary:
    """Add the entries for the events of the whole run to `summary`, and return it."""
    records = read_lines(directory.path / _FILE_NAME)

    def numbers(event: str, key: str) -> list[int]:
        return [one[key] for one in records if one.get("event") == event and type(one.get(key)) is int]

    if ranks := numbers("unresponsive", "worker"):
        summary["unresponsive_workers"] = sorted(set(ranks))
    if ranks := numbers("stale_checkpoint", "worker"):
        summary["stale_workers"] = sorted(set(ranks))
    if steps := numbers("lost_steps", "steps"):
        summary["lost_steps"] = sum(steps)
    if steps := numbers("snapshot_restart", "step"):
        summary["snapshot_restarts"] = steps
    return summary
