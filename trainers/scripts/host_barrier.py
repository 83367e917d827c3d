"""`dist.barrier()` for the workers of a script on one host, before and after the training."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable

from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.gossip.membership.job_view import JobView
from gosgd.gossip.membership.liveness_locks import is_held, try_lock

_log = logging.getLogger("gosgd")


class HostBarrier:
    """Barrier that waits for no dead worker, and lets a restarted one pass.

    Scripts use barriers so that one worker prepares the data, or saves the model, while the others wait.

    Args:
        directory: of the job on this host.
        workers: number of workers that start together on this host.
    """

    def __init__(self, directory: JobDirectory, rank: int, workers: int) -> None:
        self._directory = directory
        self._rank = rank
        self._workers = workers
        self._phase = "before"
        self._passed: Counter[str] = Counter()

    def training_begins(self) -> None:
        """Let barriers pass at once from now on, and make the barriers after the training wait for this process."""
        self._phase = "during"
        try_lock(self._directory.path / f"trained-{self._rank}.lock")

    def training_ends(self) -> None:
        """Let barriers wait again."""
        self._phase = "after"

    def wait(self) -> None:
        """Wait until the other workers have reached this barrier."""
        self._passed[self._phase] += 1
        name = f"barrier-{self._phase}-{self._passed[self._phase]}"
        if self._phase == "during":
            if self._passed["during"] == 1:
                _log.warning("torch.distributed.barrier does not wait during the training: workers are at other steps")
            return
        self._directory.claim(f"{name}-{self._rank}")
        is_complete = self._all_have_started if self._phase == "before" else self._all_living_have_arrived
        _wait_until(lambda: is_complete(name))

    def _all_have_started(self, name: str) -> bool:
        directory = self._directory
        arrived = len(list(directory.path.glob(f"{name}-*")))
        absent = sum(directory.given_up(rank) for rank in range(directory.founders))
        return arrived + absent >= self._workers or JobView.open(directory).has_begun()

    def _all_living_have_arrived(self, name: str) -> bool:
        folder = self._directory.path
        living = [lock.stem.removeprefix("trained-") for lock in folder.glob("trained-*.lock") if is_held(lock)]
        return all((folder / f"{name}-{rank}").exists() for rank in living)


def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.02)
