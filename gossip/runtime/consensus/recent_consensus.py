"""Provides the consensus model to custom training loops by averaging recently published weights.

Reading the consensus model must not block on other workers, so all workers publish their weights periodically.
"""

import logging
import time
from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.membership.published_weights import PublishedWeights
from gosgd.gossip.runtime.consensus.publishing import Publishing
from gosgd.gossip.runtime.job import Job

_log = logging.getLogger("gosgd")

_SMALL_MODEL_BYTES = 32 << 20
"""For CPU models up to this size, weight snapshots are so cheap that workers share them without being asked."""
_PUBLISH_INTERVAL_FACTOR = 200
"""On a single host, the interval between weight snapshots as a multiple of the time that a snapshot takes."""
_REQUEST_POLL_S = 0.1
"""Seconds between checks whether a peer has asked for weight snapshots. Each check costs a system call."""
_REQUEST_FILE = "consensus-requested"
"""Marker file in the shared-memory directory that asks all workers on this host to publish weights periodically."""


def oldest_usable_step(job_step: int) -> int:
    """Return the staleness limit at `job_step`: weight snapshots from earlier steps are left out of the average."""
    return job_step - max(4, job_step // 5)


class PublicationSchedule:
    """Decides when a worker publishes a weight snapshot, which its peers need to compute the average model.

    A snapshot is renewed at half the age at which it would be too stale to use. On a single host, workers also publish
    as often as a 0.5% time overhead allows. Multi-host jobs do not, because the snapshots may cross a slow link.

    Snapshots need shared memory, which may be scarce under torchrun. Publishing therefore starts only when a worker
    requests it, unless the model is small or the gosgd launcher runs the job.

    Args:
        needed: whether the exchange method uses snapshots for averaging. If not, none are scheduled.
    """

    def __init__(self, job: Job, vector: Tensor, needed: bool) -> None:
        self._job = job
        self._needed = needed and job.directory.capacity > 1
        small = vector.device.type == "cpu" and vector.nbytes <= _SMALL_MODEL_BYTES
        self._enabled = self._needed and (small or job.supervised)
        self._explicitly_set = not self._needed
        self._next_poll_time = 0.0
        self._due_at = 0.0
        self._due_step = 0
        self._steps_to_skip = 0

    def choose(self, enabled: bool) -> None:
        """Turn periodic weight snapshots on or off, regardless of the model size and of requests from peers."""
        self._enabled = enabled and self._needed
        self._explicitly_set = True

    def disable_unless_explicit(self) -> None:
        """Stop periodic weight snapshots unless the user enabled them, so they do not overwrite manual snapshots."""
        if not self._explicitly_set:
            self.choose(False)

    def request(self) -> None:
        """Ask all workers on this host to start sharing periodic weight snapshots."""
        self._job.directory.claim(_REQUEST_FILE)

    def after_step(self, job_step: Callable[[], int], publish: Callable[[], None]) -> None:
        """Call `publish` if it is time for a new weight snapshot."""
        if not self._enabled and (self._explicitly_set or not self._requested()):
            return
        start_time = time.monotonic()
        within_time_budget = self._job.hosts is None and start_time >= self._due_at
        self._steps_to_skip -= 1
        if not within_time_budget and self._steps_to_skip > 0:
            return
        step = job_step()
        if not within_time_budget and step < self._due_step:
            # `job_step()` reads every worker's step counter, which is slow. Skip it until a snapshot could be due,
            # assuming that the global step advances by at most 8 per local step.
            self._steps_to_skip = (self._due_step - step) // 8
            return
        publish()
        self._due_at = start_time + _PUBLISH_INTERVAL_FACTOR * (time.monotonic() - start_time)
        self._due_step = step + (step - oldest_usable_step(step)) // 2

    def _requested(self) -> bool:
        now = time.monotonic()
        if now >= self._next_poll_time:
            self._next_poll_time = now + _REQUEST_POLL_S
            self._enabled = (self._job.directory.path / _REQUEST_FILE).exists()
        return self._enabled


class RecentConsensus:
    """Averages the weights that workers have published recently, and warns about the workers that it leaves out."""

    def __init__(self, job: Job, view: JobView, publishing: Publishing) -> None:
        self._job = job
        self._view = view
        self._publishing = publishing
        self._confirmed: int | None = None
        self._reported: list[int] = []

    def confirm(self, job_step: int) -> None:
        """Let the next average include weight snapshots as old as `job_step`, because the caller waited for them."""
        self._confirmed = job_step

    def compute(self, job_step: int) -> tuple[Tensor | None, list[int]]:
        """Return the weighted mean of the recent snapshots (None if none is readable) and the contributing ranks."""
        oldest = oldest_usable_step(job_step)
        if self._confirmed is not None:
            oldest = min(oldest, self._confirmed)
            self._confirmed = None

        def recent(block: int) -> list[PublishedWeights]:
            versions = self._publishing.published(block)
            return [snapshot for snapshot in versions if self._view.status(snapshot.member).published_at >= oldest]

        mean = self._publishing.mean(recent)
        ranks = [self._job.rank] if mean is None else sorted(source.member.rank for source in self._publishing.sources)
        self._warn_about_missing(ranks, job_step)
        return mean, ranks

    def _warn_about_missing(self, ranks: list[int], job_step: int) -> None:
        view = self._view
        expected = {worker_id.rank for worker_id in view.contributors() if view.status(worker_id).state == State.ACTIVE}
        expected |= set(view.awaited_founders())
        missing = sorted(expected - set(ranks))
        if missing and missing != self._reported:
            hint = "If they still run, call exchange.snapshots.publish_regularly() on every worker before training"
            if self._publishing.skips_other_hosts:
                hint = "The link is too slow to download them during training"
            _log.warning(
                "worker %d: the consensus at step %d is the mean of workers %s only; no recent weights of workers %s"
                " have arrived. %s",
                self._job.rank,
                job_step,
                ranks,
                missing,
                hint,
            )
        self._reported = missing
