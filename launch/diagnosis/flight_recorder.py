"""Uses PyTorch's flight recorder to find the collective that a process is waiting for."""

import contextlib
import functools
import json
import os
from typing import Any

import torch
from torch._C import _distributed_c10d as c10d

from gosgd.launch.diagnosis.waits import SequenceNumbers, Wait

_DUMP_FUNCTIONS = ("_dump_fr_trace_json", "_dump_nccl_trace_json")
"""Flight recorder dump functions for Gloo (missing in older PyTorch versions) and NCCL (missing in CPU builds)."""


class FlightRecorder:
    def __init__(self) -> None:
        if torch.__version__ < "2.13" and "TORCH_NCCL_TRACE_BUFFER_SIZE" not in os.environ:
            os.environ.setdefault("TORCH_FR_BUFFER_SIZE", "2000")  # torch 2.10 records nothing by default
        self._dump_functions = [getattr(c10d, name) for name in _DUMP_FUNCTIONS if hasattr(c10d, name)]
        with contextlib.suppress(AttributeError, TypeError):  # torch's rewritten NCCL group has a recorder of its own
            dump = functools.partial(getattr(c10d, _DUMP_FUNCTIONS[0]), backend="nccl2")
            dump(False, False)
            self._dump_functions.append(dump)
        self._last_pg_status: list[Any] = []
        self._cached_pg_status: list[Any] = []
        self._cached_entries: list[dict[str, Any]] = []

    def has_advanced(self) -> bool:
        """Return whether a collective has started or ended since the previous call. This is cheap."""
        previous, self._last_pg_status = self._last_pg_status, self._read_pg_status()
        return previous != self._last_pg_status

    def pending_collective(self, in_blocking_call: bool) -> tuple[Wait | None, SequenceNumbers]:
        """Return the oldest pending collective of the last-used process group, and each group's latest sequence number.

        Args:
            in_blocking_call: whether the main thread is inside a blocking function of torch.distributed.
        """
        entries = self._read_entries()
        if not entries or entries[-1]["retired"]:
            return None, {}
        group = entries[-1]["process_group"]
        oldest_entry = next(entry for entry in entries if entry["process_group"] == group and not entry["retired"])
        backend, _, operation = oldest_entry["profiling_name"].partition(":")
        group_name, description = group
        # Deadlock detection needs a backend that blocks the caller (Gloo) and the group's ranks, which gosgd stores as
        # JSON in the group description. Without both, report only the operation's name.
        if backend != "gloo" or not description.startswith("["):
            return Wait(operation), {}
        sequence_numbers: SequenceNumbers = {
            entry["process_group"][0]: (entry["collective_seq_id"],) for entry in entries
        }
        is_blocking = in_blocking_call and oldest_entry is entries[-1]
        return Wait(
            operation, json.loads(description), {group_name: (oldest_entry["collective_seq_id"],)}, is_blocking
        ), sequence_numbers

    def _read_pg_status(self) -> list[Any]:
        return [json.loads(dump(False, False)).get("pg_status", {}) for dump in self._dump_functions]

    def _read_entries(self) -> list[dict[str, Any]]:
        """Return the recorded collectives, oldest first. The large dump is cached until a collective starts or ends."""
        pg_status = self._read_pg_status()
        groups = [group for backend_status in pg_status for group in backend_status.values()]
        if all(group["last_enqueued_collective"] == group["last_completed_collective"] for group in groups):
            return []
        if pg_status != self._cached_pg_status:
            entries = [
                entry for dump in self._dump_functions for entry in json.loads(dump(True, False)).get("entries", [])
            ]
            self._cached_pg_status = pg_status
            self._cached_entries = sorted(
                (entry for entry in entries if not entry["is_p2p"]), key=lambda entry: entry["time_created_ns"]
            )
        return self._cached_entries
