"""Marker files in the job's shared-memory directory, through which a script's workers and supervisor communicate."""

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
    """Raised to exit the script after its worker has left the job, usually in a graceful shutdown."""


class JobMarks:
    """Writes and reads the marker files of one host."""

    def __init__(self, job: ShmDirectory, directory: RunDirectory) -> None:
        self._job = job
        self._summary = job.path / "summary.json"
        self._unwritten_summary = job.path / "unwritten-summary.json"
        self._failure_counts = job.path / "deaths.json"
        self._signal = job.path / "stop-signal"
        self._balancing_failure = job.path / "failed-rows"
        self._run_directory = directory.path.absolute()
        self.spill = self.spill_of(job.host())

    def spill_of(self, host: str) -> Path:
        """Return a host's folder for board records that do not fit into shared memory.

        During training, the folder exists on this host only if both hosts share the run directory.
        """
        return self._run_directory / f".records-{host}"

    def mark_attached(self) -> None:
        """Record that the script builds its own exchange, with `gosgd.attach` or `gosgd.build`."""
        self._job.claim("attached")

    def is_attached(self) -> bool:
        return (self._job.path / "attached").exists()

    def mark_plain(self) -> None:
        """Record that the script runs unmodified, as under torchrun, so that a worker failure ends the job."""
        self._job.claim("plain")

    def unmark_plain(self) -> None:
        """Undo `mark_plain`, because gosgd has taken control of the script's training after all."""
        (self._job.path / "plain").unlink(missing_ok=True)

    def is_plain(self) -> bool:
        return (self._job.path / "plain").exists()

    def mark_one_launcher(self) -> None:
        """Record that this host's supervisor has started all workers, and so can restart them together."""
        self._job.claim("one-launcher")

    def has_one_launcher(self) -> bool:
        return (self._job.path / "one-launcher").exists()

    def ask_for_new_start(self, is_planned: bool) -> None:
        """Ask the supervisor to restart all workers from the checkpoint.

        Args:
            is_planned: whether gosgd itself caused the restart, which then does not count against the restart limit.
        """
        self._job.claim("new-start-planned" if is_planned else "new-start")

    def new_start(self) -> bool | None:
        """Return `is_planned` of a pending `ask_for_new_start` request, or None if there is no request."""
        if (self._job.path / "new-start-planned").exists():
            return True
        return False if (self._job.path / "new-start").exists() else None

    def keep_deaths(self, deaths: Mapping[int, int]) -> None:
        """Record each worker's failure count. Call this before restarting all workers."""
        self._failure_counts.write_text(json.dumps(list(deaths.items())))

    def is_new_start(self) -> bool:
        """Return whether the supervisor has restarted all workers together."""
        return self._failure_counts.exists()

    def earlier_deaths(self) -> dict[int, int]:
        """Return each worker's failure count before the last restart of all workers, or {} if there was none."""
        return dict(json.loads(self._failure_counts.read_text())) if self._failure_counts.exists() else {}

    def mark_failed_rows(self, reason: str) -> None:
        """Record that a worker failed during load balancing, so that its restart can try without load balancing."""
        write_shm_text(self._balancing_failure, reason)

    def failed_rows(self) -> str | None:
        """Return the error recorded by `mark_failed_rows` on this host, or None if load balancing caused none."""
        return self._balancing_failure.read_text("utf-8") if self._balancing_failure.exists() else None

    def mark_lost_output(self) -> None:
        """Record that some of the script's output was discarded, because the disk was full."""
        self._job.claim("lost-output")

    def has_lost_output(self) -> bool:
        return (self._job.path / "lost-output").exists()

    def keep_stop_signal(self, number: int) -> None:
        """Record which signal the launcher received, before it sends SIGTERM to the workers."""
        with contextlib.suppress(OSError):  # the shutdown must proceed even if shared memory is full
            write_shm_text(self._signal, str(int(number)))

    def stop_signal(self) -> int:
        """Return the number of the stop signal that the launcher received, or 0 if there was none."""
        return int(self._signal.read_text()) if self._signal.exists() else 0

    def mark_completed(self, rank: int) -> None:
        """Record that the script of a worker has run to its end."""
        self._job.claim(f"completed-{rank}")

    def has_completed(self, rank: int) -> bool:
        return (self._job.path / f"completed-{rank}").exists()

    def mark_failure_after_training(self, rank: int) -> None:
        """Record that a worker's script failed outside its training steps, where a restart would fail again."""
        self._job.claim(f"failed-{rank}")

    def has_failed_after_training(self, rank: int) -> bool:
        return (self._job.path / f"failed-{rank}").exists()

    def keep_summary(self, summary: RunSummary) -> None:
        """Hold a training run's summary until the script exits. In the run directory, it would mark the job as done."""
        write_atomically(self._summary, lambda draft: draft.write_text(to_json(summary)), flush=False)

    def kept_summary(self) -> RunSummary | None:
        """Return the summary of the last training run, or None if no run has ended on this host."""
        return json.loads(self._summary.read_text()) if self._summary.exists() else None

    def keep_unwritten_summary(self, text: str) -> None:
        """Pass the job's summary to the supervisor when it cannot be written to the run directory."""
        write_shm_text(self._unwritten_summary, text)

    def unwritten_summary(self) -> dict[str, Any] | None:
        return read_json_object(self._unwritten_summary) or None
