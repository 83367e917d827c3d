"""Counts the steps of a worker and of its job."""

from collections.abc import Callable

from gosgd.gossip.methods.collaborators.participant import Participant


class StepCounter:
    """Keeps `Exchange.steps` and the peers' view of it up to date. A method may replace the attributes that it calls.

    Attributes:
        process_steps: local steps since this process started.
        owed_steps: steps that the job has counted but lost in a failure. This worker takes as many without counting
            them again.
        loaded_job_step: the global step of the checkpoint that this worker resumes from.
        leader: the counter that knows the global step.
        total_steps: returns the local steps of all workers together, including failed ones, since the last resume. With
            `earlier=True`, it counts from the start of training, without the steps that were rolled back.
        last_sent_step: returns the last local step whose update would survive the failure of this process.
        sent_bytes: returns `stats()["sent_bytes"]`, but neither resets a statistic nor waits for the device.
    """

    def __init__(self, exchange: Participant) -> None:
        self._exchange = exchange
        self.process_steps = self.owed_steps = self.loaded_job_step = self._repeated_steps = 0
        self.leader = self
        self.total_steps = exchange.view.total_steps
        self.last_sent_step: Callable[[], int] = lambda: exchange.steps
        self.sent_bytes: Callable[[], float | None] = lambda: exchange.stats().get("sent_bytes")

    def count(self) -> None:
        if self.owed_steps and self.process_steps:  # a first step counts, which tells the peers that it has weights
            self.owed_steps -= 1
            self._repeated_steps += 1
            self._exchange.status.advance_heartbeat()
        self.process_steps += 1
        self.continue_at(self._exchange.steps + 1)

    def continue_at(self, steps: int) -> None:
        """Set the local step count."""
        self._exchange.steps = steps
        self._exchange.status.set_steps(steps, self.process_steps - self._repeated_steps)

    def resume(self, steps: int) -> None:
        """Begin to count, after `steps` earlier ones."""
        exchange, founders = self._exchange, self._exchange.job.directory.founders
        exchange.flat.synchronize()
        self.continue_at(exchange.listener.begins_at(steps))
        if exchange.steps == 0 and (problem := exchange.options.find_separation(founders, exchange.seed)):
            exchange.job.checks.fail("separate_models", problem)
        # Restarted and late-joining workers skip this, or the job's total would count the checkpoint's steps twice.
        if exchange.me.generation == 0 and exchange.me.rank < founders:
            exchange.status.set_earlier_steps(self.steps_in_checkpoint())

    def steps_in_checkpoint(self) -> int:
        """Return the step count of the loaded checkpoint, summed over all workers."""
        return (self.loaded_job_step or self._exchange.steps) * self._exchange.job.workers

    @property
    def job_step(self) -> int:
        """The global step: the mean of the workers' steps. Remote workers count as of their last message."""
        exchange = self.leader._exchange
        if exchange.traits.rejoins and not exchange.traits.steps_together:
            return self.leader.total_steps(earlier=True) // exchange.job.workers
        return exchange.steps
