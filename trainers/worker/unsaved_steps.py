"""Reports the steps that a stopping worker does not save. A killed one cannot, so it records them beforehand."""

import contextlib
import json
import logging
import threading

from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints.selection import Checkpoints
from gosgd.trainers.run_files.lost_steps import UNSAVED_FILE, describe_loss
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.atomic_files import write_atomically

_log = logging.getLogger("gosgd")


class UnsavedSteps:
    """Writes the file from which the supervisor and `gosgd status` learn of lost steps.

    Attributes:
        first_step: the step at which this process began to train; None before that.
    """

    def __init__(self, exchange: Exchange, directory: RunDirectory, checkpoints: Checkpoints) -> None:
        self._exchange, self._checkpoints, self._job_number = exchange, checkpoints, directory.job_number()
        self._path = directory.path / UNSAVED_FILE.format(exchange.me.rank)
        self._lock = threading.Lock()
        self._is_settled = exchange.job.shard is not None and exchange.job.shard.index > 0
        self._warns_of_kill = not exchange.job.supervised  # a supervisor outlives the kill
        self.first_step: int | None = None
        self.update(False)  # removes the file of an earlier process

    def update(self, may_be_killed_soon: bool) -> None:
        """Record what a kill would cost now. The thread that watches for signals calls this."""
        with self._lock:
            if not self._is_settled:
                warns = may_be_killed_soon and self._warns_of_kill
                self._warns_of_kill &= not warns
                if (loss := self._write("it was killed before it had saved a checkpoint")) and warns:
                    _log.warning("if the launcher kills the job now, %s", loss.partition(":")[0])

    def settle(self, cause: str | None) -> bool:
        """Record why the worker will not save its last steps, or None if it has. Return whether steps are lost."""
        self._checkpoints.finish()
        with self._lock:
            if self._is_settled:
                return False
            self._is_settled = True
            if loss := self._write(cause):
                is_shown_later = self._exchange.job.supervised and self._path.exists()
                _log.log(logging.INFO if is_shown_later else logging.ERROR, "%s", loss)
            return bool(loss)

    def _write(self, cause: str | None) -> str:
        last = self._exchange.steps
        first = 1 + max(self._checkpoints.saved, last if self.first_step is None else self.first_step)
        record = {"job": self._job_number, "worker": self._exchange.me.rank, "first": first, "last": last}
        has_loss = cause is not None and first <= last
        with contextlib.suppress(OSError):  # on a full disk, the exit code and the log still report the loss
            if has_loss:
                text = json.dumps(record | {"cause": cause})
                write_atomically(self._path, lambda temp_path: temp_path.write_text(text), flush=False)
            else:
                self._path.unlink()
        return describe_loss(record | {"cause": cause}) if has_loss else ""
