"""Collects the final test metrics of each worker's own, unaveraged model, and reports their mean in the run summary."""

import contextlib
import json
import math
import time
from collections.abc import Callable, Sequence
from typing import Any

from torch.distributed import DistError

from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.store.time_limit import call_with_timeout
from gosgd.gossip.methods import Exchange
from gosgd.trainers.run_files.run_directory import RunDirectory, read_last_line
from gosgd.trainers.run_files.run_summary import WorkerCoverage
from gosgd.utils.atomic_files import to_json

_RELAY_TIMEOUT_S = 3.0
"""How long to wait for a worker's evaluation result to reach the other hosts."""
_STORE_TIMEOUT_S = 10.0
_POLL_INTERVAL_S = 0.05


def average_local_metrics(records: Sequence[dict[str, Any]]) -> dict[str, float]:
    """Average the workers' metrics, weighted by sample count. For example, `test_loss` is returned as `local_loss`."""
    total_count = sum(record["eval_count"] for record in records)
    means = {}
    for key in dict.fromkeys(key for record in records for key in record if key.startswith("test_")):
        weighted = [math.nan if record.get(key) is None else record[key] * record["eval_count"] for record in records]
        means[f"local_{key.removeprefix('test_')}"] = sum(weighted) / total_count
    return means


class LocalModelResults:
    """Passes each worker's last evaluation record to the worker that writes the summary.

    Records are read from the run directory, or from the rendezvous store if the hosts do not share a file system.
    """

    def __init__(self, directory: RunDirectory, exchange: Exchange) -> None:
        self._directory = directory
        self._exchange = exchange
        self._hosts = exchange.job.hosts
        self._expected_ranks = set(range(exchange.job.workers))
        self._has_published = False

    def publish(self, record: dict[str, Any]) -> None:
        """Publish this worker's evaluation record in the rendezvous store."""
        self._expected_ranks |= {worker.rank for worker in self._exchange.view.members()}  # wait for late joiners too
        self._call_store(lambda hosts: hosts.put(f"local-model-{self._exchange.me.rank}", json.loads(to_json(record))))
        self._has_published = True

    def collect(self) -> tuple[dict[str, float], WorkerCoverage]:
        """Return the mean metrics and which workers contributed. Call this after the final weight averaging."""
        deadline = time.monotonic() + _RELAY_TIMEOUT_S
        records: dict[int, dict[str, Any]] = {}
        while True:
            records |= {
                rank: record for rank in self._expected_ranks - records.keys() if (record := self._read_record(rank))
            }
            missing_ranks = sorted(self._expected_ranks - records.keys())
            if not missing_ranks or time.monotonic() > deadline:
                break
            time.sleep(_POLL_INTERVAL_S)
        results = [records[rank].get("all_samples", records[rank]) for rank in sorted(records)]
        return average_local_metrics(results), {"workers": len(records), "missing": missing_ranks}

    def close(self) -> None:
        """Sleep before exiting, so that other hosts have time to read this worker's metrics from the store."""
        if self._has_published and self._hosts is not None and self._exchange.job.supervised:
            time.sleep(_RELAY_TIMEOUT_S)

    def _read_record(self, rank: int) -> dict[str, Any] | None:
        record = read_last_line(self._directory.path / "workers" / str(rank) / "metrics.jsonl")
        if record.get("eval_final") and record.get("job") == self._directory.job_number():
            return record
        key = f"local-model-{rank}"
        return self._call_store(lambda hosts: hosts.get(key, _RELAY_TIMEOUT_S) if hosts.has(key) else None)

    def _call_store(self, call: Callable[[Hosts], dict[str, Any] | None]) -> dict[str, Any] | None:
        """Run `call` on the rendezvous store. Return None if the store is unreachable, e.g. because its host left."""
        if (hosts := self._hosts) is not None:
            with contextlib.suppress(DistError, TimeoutError):
                return call_with_timeout(_STORE_TIMEOUT_S, lambda: call(hosts), TimeoutError())
            self._hosts = None
        return None
