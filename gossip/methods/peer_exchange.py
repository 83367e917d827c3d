"""Start and end of workers that exchange with each other directly, and wait for nobody while they train."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable
from typing import Any

from gosgd.gossip.communication.membership.member import JobPhase, State
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.peers import Peers
from gosgd.gossip.methods.base import Exchange, log
from gosgd.gossip.runtime.lifecycle.startup import agree_on_weights, polling_period, wait_for_founders
from gosgd.gossip.runtime.traits.peers import GossipTraits
from gosgd.utils.errors import UserError
from gosgd.utils.usable_processors import overload

_STAY_PERIOD_S = 0.002
_WAIT_TO_BEGIN_S = 5.0
"""If no worker has weights, a joining worker waits this long for the worker that should begin."""


def pause_after(waited_s: float) -> float:
    """Return the time until the next look for weights. On a slow link they take minutes, and need no busy processor."""
    return min(0.05, 0.001 + waited_s / 50)


class PeerExchange(Exchange):
    """What `GoSGD` and `AsyncDiLoCo` have in common. Their options include `start_timeout_s`.

    Attributes:
        queue: the other workers, and the messages between them and this one.
    """

    kind = GossipTraits(shards=True)
    options: Any
    queue: Peers[Any]

    @abstractmethod
    def _maintain(self) -> None:
        """Discover and remove peers, and read their messages. A joining worker becomes active when it has weights."""

    def _begin_with_own_weights(self) -> None:
        """Take note that the job begins with this worker's weights, which it has not received from a peer."""

    def _joined(self) -> None:
        """Take note that the first weights have arrived from a peer."""

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job.

        The first workers of a job agree on initial weights and wait until all of them are ready. A later worker waits
        for its first message, which sets its weights and its step count.

        Args:
            steps: local steps that the weights already contain, after a resume.
            interrupted: ends the wait when it returns True. A later worker has no weights then: it publishes nothing,
                and `close` lets it leave at once.
        """
        self._resume(steps)
        self._interrupted = interrupted
        if self.status.state == State.ACTIVE:  # the first forward pass has started it
            return False
        deadline = time.monotonic() + self.options.start_timeout_s * overload(len(self.job.local_ranks))
        poll_s = polling_period(self.job)
        founder = self.initial > 0 and not self.view.has_begun()
        if founder:
            self.transport.appear()
            keep = steps > 0 and self.resumes_own_weights
            agree_on_weights(self.transport, self.queue.joining, self.flat.vector, keep, deadline, interrupted, poll_s)
            if not self.transport.slots():  # all first workers decide together whether slots are in GPU memory
                wait_for_founders(self.transport, self.queue.joining, deadline, interrupted, poll_s, ready=False)
        self.transport.reserve()
        self._weights_ready()
        if founder:
            self._begin_with_own_weights()
            self.status.become_active()
        else:
            self.status.become_joining()
            self.transport.appear()
        wait_for_founders(self.transport, self.queue.joining, deadline, interrupted, poll_s)
        received = not founder and self._join(interrupted)
        if self.status.state == State.JOINING:
            return False  # it was interrupted, and has no weights
        self.status.set_job_phase(JobPhase.BEGUN)
        self._maintain()
        if received:
            self._joined()
        self.flat.reshard()
        return received

    def _join(self, interrupted: Callable[[], bool]) -> bool:
        """Wait for the first message, or begin if no worker has weights. Return whether a message arrived."""
        start_time = time.monotonic()
        warned = start_time
        others_had_weights = start_time
        while not interrupted():
            self._maintain()
            if self.status.state == State.ACTIVE:
                return True
            now = time.monotonic()
            if not first_weights.weights_are_lost(self.queue):
                others_had_weights = now
            elif self.view.phase() == JobPhase.OVER:
                raise first_weights.JobOverError(
                    f"worker {self.me.rank} started after all others had left: the job is already over"
                )
            elif now - others_had_weights > _WAIT_TO_BEGIN_S or self._is_first_to_begin():
                if self.queue.joining.may_begin_with_own_weights() or self.publishing.newest_weights() is not None:
                    self._continue_from_published()
                    break
                if now - others_had_weights > 2 * _WAIT_TO_BEGIN_S:
                    raise UserError(
                        "cannot join the job: there is no reachable worker to copy the weights from; if all hosts have"
                        " failed, resume the job from the run directory of any one host"
                    )
            if now - warned > 10:
                warned = now
                log.warning(
                    "worker %d: has waited %.0f s for a peer to send the model weights", self.me.rank, now - start_time
                )
            time.sleep(pause_after(now - start_time))
        return False

    def _is_first_to_begin(self) -> bool:
        """Return whether this worker is the one that begins if no worker has weights."""
        # Founders on other hosts appear only after a while, and one of them may come first.
        all_known = all(self.view.has_joined(rank) for rank in range(self.job.directory.founders))
        return all_known and first_weights.must_begin(self.queue)

    def _continue_from_published(self) -> None:
        """Begin with the newest weights that any worker has published, or with this worker's own if there are none."""
        # A restarted worker has read a checkpoint if it knew of no worker that had begun.
        contained = self._steps_in_checkpoint()
        self.status.set_earlier_steps(contained)
        newest = self.publishing.newest_weights()
        if newest is not None:
            self.flat.vector.copy_(newest.vector)
            self.steps = newest.step
            contained = self.view.status(newest.member).published_at * self.job.workers
            self._weights_ready()
        lost = max(0, self.total_steps(earlier=True) - contained)  # steps of other hosts may be unknown here
        self.status.set_lost_steps(lost + self.view.lost_steps())
        self._begin_with_own_weights()
        self.status.begin_again()

    def leave(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        """Leave the job. A worker that has no weights, or has not started and must not stay, leaves at once."""
        if stay:  # otherwise the grace period sets the limit
            timeout_s *= overload(len(self.job.local_ranks))
        gets_weights = self._runtime.guard.recovery.pending or (stay and self._gets_weights_while_it_stays())
        if not self.status.started and not stay and self.transport.capacity > 1:
            self._weights_ready()
        elif self.status.state != State.JOINING or gets_weights:
            return super().leave(timeout_s, stay)
        self.abandon()
        return False

    def _stay(self, timeout_s: float) -> None:
        """Answer messages until all workers have made their local steps, or no worker has made one for `timeout_s`.

        If finished workers left immediately, the slowest one would train alone, and w~ would not be an average.
        """
        progress = -1
        deadline = 0.0
        while not self._interrupted():
            self.answer()
            training = [
                peer for peer in self.queue.expected() if not peer.status.finished and peer.state() < State.LEAVING
            ]
            if not training:
                break
            done = sum(peer.status.process_steps for peer in training)
            if done != progress:
                progress = done
                deadline = time.monotonic() + timeout_s
            elif time.monotonic() > deadline:
                log.warning(
                    "worker %d: exiting without waiting for %d workers that have stopped making progress",
                    self.me.rank,
                    len(training),
                )
                break
            self.job.clock.idle(_STAY_PERIOD_S)
        if self.publishing.allocated:
            self.publish()

    def _answer_while(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Merge messages while a condition holds, for `timeout_s` at most."""
        deadline = time.monotonic() + timeout_s
        while condition() and time.monotonic() < deadline:
            self._maintain()
            self.queue.remove_dead()  # `_maintain` does so only from time to time, by the wall clock
            self.job.clock.idle(0.001)
