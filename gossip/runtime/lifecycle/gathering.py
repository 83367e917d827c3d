"""All-gathers a small value from the initial workers before training, without needing a process group."""

import json
import time
from typing import Any

from gosgd.gossip.communication.store.rendezvous import RENDEZVOUS_TIMEOUT_S
from gosgd.gossip.runtime.job import Job
from gosgd.utils.atomic_files import write_shm_text

_POLL_S = 0.02


def gather(job: Job, name: str, value: Any, timeout_s: float = RENDEZVOUS_TIMEOUT_S) -> list[Any]:
    """Return every initial worker's value by rank, with None for workers that failed to start or timed out.

    `value` must be JSON-serializable and not None. The result is cached per host, so restarted or added workers get the
    same list without waiting.
    """
    name = f"gathered-{name}"
    result = job.directory.path / f"{name}.json"
    if not result.exists():
        _put(job, f"{name}-{job.rank}", value)
        deadline = time.monotonic() + timeout_s
        values = [_wait_for(job, rank, f"{name}-{rank}", deadline) for rank in range(job.workers)]
        write_shm_text(result, json.dumps(values), replace=False)
    return list(json.loads(result.read_text()))


def share_with_neighbors(job: Job, name: str, value: Any) -> dict[int, Any]:
    """Publish `value`, and return by rank those that adjacent workers have already published. This does not wait."""
    _put(job, f"{name}-{job.rank}", value)
    values = {rank: _get(job, f"{name}-{rank}") for rank in (job.rank - 1, job.rank + 1)}
    return {rank: value for rank, value in values.items() if value is not None}


def _put(job: Job, key: str, value: Any) -> None:
    if job.hosts is None:
        write_shm_text(job.directory.path / key, json.dumps(value))
    else:
        job.hosts.put(key, value)


def _get(job: Job, key: str) -> Any:
    if job.hosts is not None:
        return job.hosts.get(key, RENDEZVOUS_TIMEOUT_S) if job.hosts.has(key) else None
    path = job.directory.path / key
    return json.loads(path.read_text()) if path.exists() else None


def _wait_for(job: Job, rank: int, key: str, deadline: float) -> Any:
    while True:
        is_last_attempt = job.directory.given_up(rank) or time.monotonic() > deadline
        value = _get(job, key)
        if value is not None or is_last_attempt:
            return value
        time.sleep(_POLL_S)
