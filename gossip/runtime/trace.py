"""Records the exchanges of one worker for `gosgd replay`.

Each worker process writes two files: `RANK-GENERATION.jsonl` with one event per line, and `RANK-GENERATION.vectors`
with its initial weights and, on request, every local update. Both are written before a message becomes visible to its
receiver, so that the trace of a killed sender contains every message that a peer may have merged.
"""

import contextlib
import json
import logging
import time
from collections.abc import Callable
from io import FileIO
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.queue.message import MessageId
from gosgd.utils import format_versions
from gosgd.utils.format_versions import TRACE

_log = logging.getLogger("gosgd")


def worker_name(member: WorkerId) -> str:
    """Return the name that identifies a worker process in traces."""
    return f"{member.rank}.{member.generation}"


def message_name(message_id: MessageId) -> str:
    """Return the name that identifies a message in traces."""
    sender, receiver, sequence, block = message_id
    return f"{worker_name(sender)}>{receiver.rank}#{sequence}" + (f".{block}" if block else "")


def check_versions(folder: Path) -> None:
    """Raise `NewerFormatError` if the folder contains a trace in a newer format."""
    for path in sorted(folder.glob("*.jsonl")):
        header = None
        with contextlib.suppress(OSError, ValueError), path.open("rb") as file:  # corrupt files are reported later
            header = json.loads(file.readline())
        if isinstance(header, dict):
            TRACE.check_object(path, header)


class TraceRecorder:
    """Writes the events of one worker process.

    Args:
        updates: whether to also store each optimizer step's weight change, which costs one model copy per step.
        about: metadata for the file header: parameter count, dtype and number of workers.
        job_step: returns the current step of the learning-rate schedule. If None, the local step is used.

    Raises:
        NewerFormatError: the folder has traces of a later release, which would be overwritten.
    """

    def __init__(
        self, folder: Path, member: WorkerId, updates: bool, about: dict[str, Any], job_step: Callable[[], int] | None
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        check_versions(folder)
        name = f"{member.rank}-{member.generation}"
        self._events_file = (folder / f"{name}.jsonl").open("wb", buffering=0)
        self._vectors = (folder / f"{name}.vectors").open("wb", buffering=0)
        self._records_updates, self._job_step = updates, job_step
        self._write_failed = False
        self._previous_weights = torch.empty(0, device="cpu")
        header = {"do": "begin", format_versions.KEY: TRACE.version, "member": list(member), "updates": updates}
        self._write(header | about)

    def place(self, vector: Tensor, step: int) -> None:
        """Record weights that were loaded rather than computed, such as the initial weights or a peer's snapshot."""
        self._write({"do": "place", "step": step}, vector)
        self._save_snapshot(vector)

    def center(self, vector: Tensor) -> None:
        """Record the central (parameter server's) weights from which a resumed run starts."""
        self._write({"do": "center"}, vector)

    def update(self, vector: Tensor, step: int, lr_factor: float = 1.0) -> None:
        """Record a local optimizer step (one-based) and its learning-rate multiplier."""
        job_step = self._job_step() if self._job_step else step - 1
        event = {"do": "update", "step": step, "job_step": job_step, "lr_factor": lr_factor}
        self._write(event, vector - self._previous_weights if self._records_updates else None)
        self._save_snapshot(vector)

    def move(self, event_type: str, vector: Tensor, **fields: Any) -> None:
        """Record a communication event, after which this worker's weights are `vector`.

        Args:
            event_type: name of the operation, such as `push` (send a message), `merge` or `average`.
            fields: data needed to replay it: `message` (id), `part` (element range), `weight` (merge coefficient),
                `terms` (coefficients by worker), and the sequence number `turn` (collectives) or `at` (server updates).
        """
        self._write({"do": event_type, **fields})
        self._save_snapshot(vector)

    def end(self, vector: Tensor) -> None:
        """Record the final weights, which a replay must reproduce, and close the files."""
        self._write({"do": "end"}, vector)
        self._events_file.close()
        self._vectors.close()

    def _save_snapshot(self, vector: Tensor) -> None:
        """Keep a copy of the weights, so that the next local update can be recorded as a difference from it."""
        if self._records_updates:
            self._previous_weights = vector.clone()

    def _write(self, event: dict[str, Any], vector: Tensor | None = None) -> None:
        if self._write_failed:
            return
        try:
            if vector is not None:
                _write_all(self._vectors, vector.detach().cpu().numpy().data.cast("B"))
                event = {**event, "vector": True}
            line = json.dumps({**event, "time": time.time()}, default=repr) + "\n"
            _write_all(self._events_file, memoryview(line.encode()))
        except OSError as error:
            self._write_failed = True
            _log.warning(
                "%s: a write has failed, so the trace ends here and cannot be replayed: %s",
                self._events_file.name,
                error,
            )


def _write_all(file: FileIO, data: memoryview) -> None:
    """Write all bytes to an unbuffered file. A single write is partial above 2 GiB or on a nearly full disk."""
    while data:
        data = data[file.write(data) :]
