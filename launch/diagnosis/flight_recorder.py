"""The operation for which a process waits in torch's own process groups, from torch's flight recorder."""

from __future__ import annotations

import json
from typing import Any

from torch._C import _distributed_c10d as c10d

from gosgd.launch.diagnosis.waits import Counts, Wait

_DUMPS = ("_dump_fr_trace_json", "_dump_nccl_trace_json")
"""For gloo and for NCCL. Older versions of torch lack the first, and builds for CPUs the second."""


class FlightRecorder:
    """Reads the recorder of this process."""

    def __init__(self) -> None:
        self._dumps = [getattr(c10d, name) for name in _DUMPS if hasattr(c10d, name)]
        self._counters: list[Any] = []
        self._entries: list[dict[str, Any]] = []

    def unfinished(self, is_in_call: bool) -> tuple[Wait | None, Counts]:
        """Return the oldest unfinished operation of the group that was used last, and what all groups have begun.

        Args:
            is_in_call: whether the main thread is inside a blocking function of torch.distributed.
        """
        entries = self._read()
        if not entries or entries[-1]["retired"]:
            return None, {}
        group = entries[-1]["process_group"]
        oldest = next(one for one in entries if one["process_group"] == group and not one["retired"])
        backend, _, operation = oldest["profiling_name"].partition(":")
        name, description = group
        if backend != "gloo" or not description.startswith("["):  # see `plain_group`; NCCL never blocks the caller
            return Wait(operation), {}
        begun: Counts = {one["process_group"][0]: (one["collective_seq_id"],) for one in entries}
        is_blocking = is_in_call and oldest is entries[-1]
        return Wait(operation, json.loads(description), {name: (oldest["collective_seq_id"],)}, is_blocking), begun

    def _read(self) -> list[dict[str, Any]]:
        """Return the collective operations, oldest first. There are thousands, so they are read only after a change."""
        counters = [json.loads(dump(False, False)).get("pg_status", {}) for dump in self._dumps]
        groups = [group for of_backend in counters for group in of_backend.values()]
        if all(group["last_enqueued_collective"] == group["last_completed_collective"] for group in groups):
            return []
        if counters != self._counters:
            entries = [one for dump in self._dumps for one in json.loads(dump(True, False)).get("entries", [])]
            self._counters = counters
            self._entries = sorted(
                (one for one in entries if not one["is_p2p"]), key=lambda one: one["time_created_ns"]
            )
        return self._entries
