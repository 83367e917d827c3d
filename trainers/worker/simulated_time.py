"""Starts a worker's simulated clock, and records its times."""

from collections.abc import Sequence

from gosgd.gossip.communication.membership.member import StopReason
from gosgd.gossip.methods import Exchange
from gosgd.gossip.simulation.simulated_clock import SimulatedClock
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import Deviation, RunSummary


class SimulatedTimeRecorder:
    """Starts a worker's simulated clock and logs simulated times to the run's files. A no-op in wall-clock runs."""

    def __init__(self, exchange: Exchange, directory: RunDirectory) -> None:
        clock = exchange.job.clock
        self._clock = clock if isinstance(clock, SimulatedClock) else None
        self._exchange = exchange
        self._directory = directory

    def start(self, stored_times: Sequence[float]) -> None:
        """Start the simulated clock at 0, or at the checkpoint's `stored_times` when resuming."""
        if self._clock is None:
            return
        exchange = self._exchange
        times = list(stored_times) or [0.0]
        if exchange.traits.servers and (step := self._resumed_step()):
            # The parameter server may resume from a later step than any worker, so also use the times logged up to it.
            records = [record for records in self._directory.read_worker_metrics().values() for record in records]
            times += [record["simulated_seconds"] for record in records if record["job_step"] <= step]
        self._clock.set_model(
            exchange.flat.parameters, exchange.flat.vector.nbytes, exchange.options.averages_gradients
        )
        self._clock.start(exchange.me, exchange.view, times)

    def _resumed_step(self) -> int:
        view = self._exchange.view
        return (
            max(view.status(worker_id).earlier_steps for worker_id in view.all_members()) // self._exchange.job.workers
        )

    def worker_time_metrics(self) -> dict[str, float]:
        """Return this worker's simulated time as a metrics entry."""
        return {} if self._clock is None else {"simulated_seconds": self._clock.now()}

    def consensus_time_metrics(self) -> dict[str, float]:
        """Return the maximum of the workers' simulated clocks, to log with an evaluation of the averaged model."""
        return {} if self._clock is None else {"simulated_seconds": max(self._clock.times())}

    def add_to_summary(self, summary: RunSummary) -> None:
        """Add the total simulated time, and any events that make the result irreproducible with the same seed."""
        if self._clock is None:
            return
        exchange, view = self._exchange, self._exchange.view
        cause_by_rank = dict.fromkeys(self._clock.first_missed_steps, "was unresponsive")
        for worker_id in view.all_members():
            status = view.status(worker_id)
            if worker_id.generation > 0:
                cause_by_rank[worker_id.rank] = "was restarted"
            elif status.finish == StopReason.WITHDRAWN:
                cause_by_rank[worker_id.rank] = "left early"
            elif not status.gone and view.dead(worker_id):
                cause_by_rank[worker_id.rank] = "failed"
        deviations = [
            Deviation(
                step=self._clock.first_missed_steps.get(rank, exchange.counter.job_step),
                reason=f"worker {rank} {cause}",
            )
            for rank, cause in sorted(cause_by_rank.items())
        ]
        if step := self._resumed_step():
            deviations.insert(0, Deviation(step=step, reason="the job was resumed from a checkpoint"))
        summary["simulated_seconds"] = max(self._clock.times())
        summary["deviations"] = deviations
