"""The consensus model during training, for scripts: regular publications, and the mean of the recent ones.

The worker that wants the consensus must not wait for the others, so they publish their weights in advance.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.membership.published_weights import Published
from gosgd.gossip.runtime.consensus.publishing import Publishing
from gosgd.gossip.runtime.job import Job

_log = logging.getLogger("gosgd")

_SMALL_BYTES = 32 << 20
"""Weights of up to this size in host memory are published from the start, because that costs almost nothing."""
_PAUSE = 200
"""Time between two publications on one host, as a multiple of the duration of a publication."""
_LOOK_S = 0.1
"""Time between two looks for a request, which need a system call."""
_REQUEST = "consensus-requested"
"""File in the job directory with which a worker asks the others of its host to publish regularly."""


def oldest_usable(job_step: int) -> int:
    """Return the earliest step of the job whose published weights still count in the consensus at `job_step`."""
    return job_step - max(4, job_step // 5)


class PublicationSchedule:
    """Decides when a worker publishes its weights without a call of the script.

    A publication is due when the last one has half the age at which it would no longer count. On one host it is also
    due as often as 0.5 % of the time allows. Between hosts it is not, because it may cross a slow link.

    Publications need shared memory, for which a script under torchrun may have no room. So they begin with the first
    request of a worker, unless the weights are small or a launcher runs the job.

    Args:
        vector: the weights of this worker [D].
        needed: whether the consensus of this method is computed from published weights.
    """

    def __init__(self, job: Job, vector: Tensor, needed: bool) -> None:
        self._job = job
        self._needed = needed and job.directory.capacity > 1
        small = vector.device.type == "cpu" and vector.nbytes <= _SMALL_BYTES
        self._on = self._needed and (small or job.supervised)
        self._chosen = not self._needed
        self._look_at = 0.0
        self._due_at = 0.0
        self._due_step = 0
        self._steps_to_skip = 0

    def choose(self, on: bool) -> None:
        """Follow the explicit choice of the script from now on."""
        self._on = on and self._needed
        self._chosen = True

    def leave_to_script(self) -> None:
        """End the regular publications, unless the script has asked for them. They would replace its own ones."""
        if not self._chosen:
            self.choose(False)

    def request(self) -> None:
        """Ask all workers of this host to publish regularly."""
        self._job.directory.claim(_REQUEST)

    def after_step(self, job_step: Callable[[], int], publish: Callable[[], None]) -> None:
        """Call `publish` if a publication is due."""
        if not self._on and (self._chosen or not self._requested()):
            return
        start_time = time.monotonic()
        affordable = self._job.hosts is None and start_time >= self._due_at
        self._steps_to_skip -= 1
        if not affordable and self._steps_to_skip > 0:
            return
        step = job_step()
        if not affordable and step < self._due_step:
            # To read the step of the job takes a while, and it rarely advances 8 times as fast as this worker.
            self._steps_to_skip = (self._due_step - step) // 8
            return
        publish()
        self._due_at = start_time + _PAUSE * (time.monotonic() - start_time)
        self._due_step = step + (step - oldest_usable(step)) // 2

    def _requested(self) -> bool:
        now = time.monotonic()
        if now >= self._look_at:
            self._look_at = now + _LOOK_S
            self._on = (self._job.directory.path / _REQUEST).exists()
        return self._on


class RecentConsensus:
    """Averages the weights that workers have published recently, and warns about the workers that it leaves out."""

    def __init__(self, job: Job, view: JobView, publishing: Publishing) -> None:
        self._job = job
        self._view = view
        self._publishing = publishing
        self._confirmed: int | None = None
        self._reported: list[int] = []

    def confirm(self, job_step: int) -> None:
        """Let the next consensus use the weights of this step at any age, because the script has waited for them."""
        self._confirmed = job_step

    def compute(self, job_step: int) -> tuple[Tensor | None, list[int]]:
        """Return the mean [D] by mass, or None if nothing can be read, and the ranks whose weights it contains."""
        oldest = oldest_usable(job_step)
        if self._confirmed is not None:
            oldest = min(oldest, self._confirmed)
            self._confirmed = None
        included: set[int] = set()

        def recent(block: int) -> list[Published]:
            versions = self._publishing.published(block)
            versions = [one for one in versions if self._view.status(one.member).published_at >= oldest]
            included.update(one.member.rank for one in versions)
            return versions

        mean = self._publishing.mean(recent)
        ranks = [self._job.rank] if mean is None else sorted(included)
        self._warn_about_missing(ranks, job_step)
        return mean, ranks

    def _warn_about_missing(self, ranks: list[int], job_step: int) -> None:
        view = self._view
        expected = {member.rank for member in view.contributors() if view.status(member).state == State.ACTIVE}
        expected |= set(view.awaited_founders())
        missing = sorted(expected - set(ranks))
        if missing and missing != self._reported:
            _log.warning(
                "worker %d: the consensus at step %d is the mean of workers %s only; no recent weights of workers %s"
                " have arrived. If they are still running, call exchange.publish_regularly() on every worker before"
                " training",
                self._job.rank,
                job_step,
                ranks,
                missing,
            )
        self._reported = missing
