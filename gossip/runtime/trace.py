"""Records the exchanges of one worker for `gosgd replay`.

Each worker process writes two files: `RANK-GENERATION.jsonl` with one event per line, and `RANK-GENERATION.vectors`
with its initial weights and, on request, every local update. Both are written before a message is announced, so that
the trace of a killed sender contains every message that a peer may have merged.
"""

from __future__ import annotations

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


def row(member: WorkerId) -> str:
    """Name of a worker's row in the stacked state."""
    return f"{member.rank}.{member.generation}"


def message(message_id: MessageId) -> str:
    """Name of a message's row in the stacked state."""
    sender, receiver, sequence, block = message_id
    return f"{row(sender)}>{receiver.rank}#{sequence}" + (f".{block}" if block else "")


def check_versions(folder: Path) -> None:
    """Check that no later release has written a trace in this folder.

    Raises:
        NewerFormatError: a trace has a newer format.
    """
    for path in sorted(folder.glob("*.jsonl")):
        first = None
        with contextlib.suppress(OSError, ValueError), path.open("rb") as file:  # damage is reported by a replay
            first = json.loads(file.readline())
        if isinstance(first, dict):
            TRACE.check_object(path, first)


class Recorder:
    """Writes the events of one worker process.

    Args:
        folder: of the traces; created if it is missing.
        member: the recorded worker process.
        updates: whether to store every local update too, D elements per step.
        about: further data for the replay: dimension, dtype and number of workers.
        job_step: returns the step of the learning-rate schedule in a local update; None for the local step.

    Raises:
        NewerFormatError: the folder has traces of a later release, which would be overwritten.
    """

    def __init__(
        self, folder: Path, member: WorkerId, updates: bool, about: dict[str, Any], job_step: Callable[[], int] | None
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        check_versions(folder)
        name = f"{member.rank}-{member.generation}"
        self._lines = (folder / f"{name}.jsonl").open("wb", buffering=0)
        self._vectors = (folder / f"{name}.vectors").open("wb", buffering=0)
        self._updates, self._job_step = updates, job_step
        self._broken = False
        self._before = torch.empty(0, device="cpu")
        begin = {"do": "begin", format_versions.KEY: TRACE.version, "member": list(member), "updates": updates}
        self._write(begin | about)

    def place(self, vector: Tensor, step: int) -> None:
        """Record weights that did not come from an exchange: initial ones, or a published snapshot."""
        self._write({"do": "place", "step": step}, vector)
        self._keep(vector)

    def center(self, vector: Tensor) -> None:
        """Record the initial central variable of a resumed run."""
        self._write({"do": "center"}, vector)

    def update(self, vector: Tensor, step: int, lr_factor: float = 1.0) -> None:
        """Record the weights after local step `step`, counted from 1, and the factor on its learning rate."""
        job_step = self._job_step() if self._job_step else step - 1
        event = {"do": "update", "step": step, "job_step": job_step, "lr_factor": lr_factor}
        self._write(event, vector - self._before if self._updates else None)
        self._keep(vector)

    def move(self, do: str, vector: Tensor, **fields: Any) -> None:
        """Record the weights after a linear move of the stacked state (see gosgd.gossip.communication_matrices).

        Args:
            do: `push`, `merge`, `average`, `elastic`, `fetch`, `flush`, `mix` or `blend`.
            fields: `message`, the `part` of the weights in it, and `weight`; `turn` of a collective move; `at`, the
                number of a move of the central variable; `terms` of a blend, by worker.
        """
        self._write({"do": do, **fields})
        self._keep(vector)

    def end(self, vector: Tensor) -> None:
        """Record the final weights, which a replay must reproduce, and close the files."""
        self._write({"do": "end"}, vector)
        self._lines.close()
        self._vectors.close()

    def _keep(self, vector: Tensor) -> None:
        """Copy the weights if the next local update will be recorded."""
        if self._updates:
            self._before = vector.clone()

    def _write(self, event: dict[str, Any], vector: Tensor | None = None) -> None:
        if self._broken:
            return
        try:
            if vector is not None:
                _write_all(self._vectors, vector.detach().cpu().numpy().data.cast("B"))
                event = {**event, "vector": True}
            line = json.dumps({**event, "time": time.time()}, default=repr) + "\n"
            _write_all(self._lines, memoryview(line.encode()))
        except OSError as error:
            self._broken = True
            _log.warning(
                "%s: a write has failed, so the trace ends here and cannot be replayed: %s", self._lines.name, error
            )


def _write_all(file: FileIO, data: memoryview) -> None:
    """Write to an unbuffered file, in parts: one call writes at most 2 GiB, and less if the disk is nearly full."""
    while data:
        data = data[file.write(data) :]
