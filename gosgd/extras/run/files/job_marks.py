"""Files in the job directory with which the workers of a script and their supervisor inform each other."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.trainers.run_files.run_directory import RunDirectory, read_json_object
from gosgd.trainers.run_files.run_summary import RunSummary
from gosgd.utils.atomic_files import to_json, write_atomically, write_shm_text


class Stopped(SystemExit):
    """Ends a script whose worker has left the job after a signal."""


class JobMarks:
    """Writes and reads these files on one host.

    Attributes:
        spill: folder in the run directory for records that do not fit into the shared memory.
    """

    def __init__(self, job: ShmDirectory, directory: RunDirectory) -> None:
        self._job = job
        self._summary = job.path / "summary.json"
        self._unwritten_summary = job.path / "unwritten-summary.json"
        self._deaths = job.path / "deaths.json"
        self._signal = job.path / "stop-signal"
        self._failed_rows = job.path / "failed-rows"
        self._run_directory = directory.path.absolute()
        self.spill = self.spill_of(job.host())

    def spill_of(self, host: str) -> Path:
        """Return the `spill` of any host. During a training it exists here if that host has the same run directory."""
        return self._run_directory / f".records-{host}"

    def mark_attached(self) -> None:
        """Record that the script builds its own exchange."""
        self._job.claim("attached")

    def is_attached(self) -> bool:
        """Return whether the script builds its own exchange."""
        return (self._job.path / "attached").exists()

    def mark_plain(self) -> None:
        """Record that the script runs as under torchrun, so that a death ends the job."""
        self._job.claim("plain")

    def unmark_plain(self) -> None:
        """Undo `mark_plain` for a script that has begun to train in another way."""
        (self._job.path / "plain").unlink(missing_ok=True)

    def is_plain(self) -> bool:
        """Return whether the script runs as under torchrun."""
        return (self._job.path / "plain").exists()

    def mark_one_launcher(self) -> None:
        """Record that the supervisor of this host has started the whole job, and so can start it again."""
        self._job.claim("one-launcher")

    def has_one_launcher(self) -> bool:
        """Return whether this host's supervisor has started all workers, and so can restart them together."""
        return (self._job.path / "one-launcher").exists()

    def ask_for_new_start(self, is_planned: bool) -> None:
        """Ask the supervisor to start all workers again, from the checkpoint.

        Args:
            is_planned: whether gosgd itself is the cause, so that it does not count as a restart.
        """
        self._job.claim("new-start-planned" if is_planned else "new-start")

    def new_start(self) -> bool | None:
        """Return None unless a restart of all workers is requested, and then whether gosgd itself is the cause."""
        if (self._job.path / "new-start-planned").exists():
            return True
        return False if (self._job.path / "new-start").exists() else None

    def keep_deaths(self, deaths: Mapping[int, int]) -> None:
        """Record how often each worker has died so far. Call this before the workers of a new start run."""
        self._deaths.write_text(json.dumps(list(deaths.items())))

    def is_new_start(self) -> bool:
        """Return whether the supervisor has started all workers again."""
        return self._deaths.exists()

    def earlier_deaths(self) -> dict[int, int]:
        """Return how often each worker had died before all were restarted; empty in the first start."""
        return dict(json.loads(self._deaths.read_text())) if self._deaths.exists() else {}

    def mark_failed_rows(self, reason: str) -> None:
        """Record that a worker ends with an error that may not return if its successor moves no rows."""
        write_shm_text(self._failed_rows, reason)

    def failed_rows(self) -> str | None:
        """Return why a pass with moved rows has ended a worker of this host, or None."""
        return self._failed_rows.read_text() if self._failed_rows.exists() else None

    def mark_lost_output(self) -> None:
        """Record that the output of a script did not fit into its log."""
        self._job.claim("lost-output")

    def has_lost_output(self) -> bool:
        """Return whether a worker of this host has discarded output, because the disk was full."""
        return (self._job.path / "lost-output").exists()

    def keep_stop_signal(self, number: int) -> None:
        """Record the signal that the launcher has got, before it sends SIGTERM to the workers."""
        with contextlib.suppress(OSError):  # they have to stop even if the shared memory is full
            write_shm_text(self._signal, str(int(number)))

    def stop_signal(self) -> int:
        """Return the stop signal that the launcher has got, or 0."""
        return int(self._signal.read_text()) if self._signal.exists() else 0

    def mark_completed(self, rank: int) -> None:
        """Record that the script of a worker has run to its end."""
        self._job.claim(f"completed-{rank}")

    def has_completed(self, rank: int) -> bool:
        """Return whether the script of a worker has run to its end."""
        return (self._job.path / f"completed-{rank}").exists()

    def mark_failure_after_training(self, rank: int) -> None:
        """Record that the script has raised an error after an epoch or a training, which a restart would repeat."""
        self._job.claim(f"failed-{rank}")

    def has_failed_after_training(self, rank: int) -> bool:
        """Return whether a worker's script has raised an error outside its steps, which a restart would repeat."""
        return (self._job.path / f"failed-{rank}").exists()

    def keep_summary(self, summary: RunSummary) -> None:
        """Keep the summary of a training until a script has ended, because it tells that the job is done."""
        write_atomically(self._summary, lambda draft: draft.write_text(to_json(summary)), flush=False)

    def kept_summary(self) -> RunSummary | None:
        """Return the summary of the last training, or None if none has ended on this host."""
        return json.loads(self._summary.read_text()) if self._summary.exists() else None

    def keep_unwritten_summary(self, text: str) -> None:
        """Give the supervisor the summary of the job, which cannot be written to the run directory."""
        write_shm_text(self._unwritten_summary, text)

    def unwritten_summary(self) -> dict[str, Any] | None:
        """Return the summary of `keep_unwritten_summary`, or None."""
        return read_json_object(self._unwritten_summary) or None
