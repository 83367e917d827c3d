"""Simulated time in a YAML job: which jobs support it, and what a worker records about it."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Sequence

import torch

from gosgd.gossip.communication.clock import WALL_CLOCK, Clock
from gosgd.gossip.communication.membership.member import StopReason
from gosgd.gossip.methods import METHODS, Exchange
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.asynchronous_clock import AsynchronousClock
from gosgd.gossip.simulation.cluster import SimulatedCluster
from gosgd.gossip.simulation.simulated_clock import SimulatedClock
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.gossip.simulation.synchronous_clock import SynchronousClock
from gosgd.trainers.config import RunConfig, method_kind_of_run, method_options_of_run
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import Deviation, RunSummary
from gosgd.utils.atomic_files import to_json, write_atomically
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


def check_simulation(run: RunConfig) -> None:
    """Check that the simulated clock covers everything that would take time in a job.

    Raises:
        UserError: it does not, or the step times are invalid.
    """
    if run.simulate is None:
        return
    step_times = StepTimes(run.simulate, run.run.workers, run.seed)
    for rank in range(run.run.workers):
        step_times.of(rank, 0)
    if (count := run.train.shard) > 1:
        raise UserError(
            f"got train.shard={count}, expected 1 in simulated time; set train.shard=1, and set simulate.step_time to"
            f" the step time of a worker with {count} processes"
        )
    SimulatedCluster(run.simulate, run.run.workers, run.train.replicate)
    if _has_custom_code(METHODS.get(run.exchange.method)):
        raise UserError(
            f"the custom exchange.method {run.exchange.method} cannot run in simulated time; use a built-in method,"
            " write yours as an exchange.rule for exchange.method=matrix, or set simulate=null"
        )
    method_options_of_run(run).check_simulated_time()


def _has_custom_code(method: type[Exchange]) -> bool:
    """Return whether a subclass does more than replace the options of a built-in method."""
    custom = [base for base in method.__mro__ if base not in Exchange.__mro__ and not _is_built_in(base)]
    return any(inspect.isfunction(member) for base in custom for member in vars(base).values())


def _is_built_in(base: type) -> bool:
    return base.__module__.startswith("gosgd.gossip.")


def check_one_host(run: RunConfig, cause: str) -> None:
    """Reject simulated time in a job that has several hosts or launchers because of `cause`."""
    if run.simulate is not None:
        raise UserError(
            f"{cause} cannot be used with a simulate section, which needs all workers to start together on one host;"
            " for a real cluster, remove the section or set simulate=null"
        )


def clock_of(run: RunConfig, job: Job, device: torch.device, batch_size: int) -> Clock:
    """Return the clock of a worker."""
    if run.simulate is None:
        return WALL_CLOCK
    micro_batches, processes = run.train.grad_accum_steps, run.train.replicate
    if method_kind_of_run(run).steps_together:
        return SynchronousClock(run.simulate, job, run.seed, device, batch_size, micro_batches, processes)
    return AsynchronousClock(run.simulate, job, run.seed, micro_batches, processes)


class SimulationRecords:
    """Starts a worker's simulated clock, and adds its readings to the files of the run.

    With the wall clock, it adds nothing.
    """

    def __init__(self, exchange: Exchange, directory: RunDirectory) -> None:
        clock = exchange.job.clock
        self._clock = clock if isinstance(clock, SimulatedClock) else None
        self._exchange = exchange
        self._directory = directory

    def start(self, stored_times: Sequence[float]) -> None:
        """Start the clock, after a resume with the `times` of the checkpoint."""
        if self._clock is None:
            return
        exchange = self._exchange
        times = list(stored_times) or [0.0]
        if exchange.kind.servers and (step := self._resumed_step()):
            # The server's snapshot may be newer than all checkpoints, and it has no time of its own.
            lines = [line for lines in self._directory.read_worker_metrics().values() for line in lines]
            times += [line["simulated_seconds"] for line in lines if line["job_step"] <= step]
        self._clock.set_model(
            exchange.flat.parameters, exchange.flat.vector.nbytes, exchange.options.averages_gradients
        )
        self._clock.start(exchange.me, exchange.view, times)

    def _resumed_step(self) -> int:
        view = self._exchange.view
        return max(view.status(member).earlier_steps for member in view.all_members()) // self._exchange.job.workers

    def of_worker(self) -> dict[str, float]:
        """Return the entries for a line of this worker's metrics."""
        return {} if self._clock is None else {"simulated_seconds": self._clock.now()}

    def of_consensus(self) -> dict[str, float]:
        """Return the entries for an evaluation of the consensus model."""
        return {} if self._clock is None else {"simulated_seconds": max(self._clock.times())}

    def write_timeline(self) -> None:
        """Write what this worker did in the first steps of the run, if this process has taken them."""
        if self._clock is None or self._exchange.me.generation or self._resumed_step():
            return
        text = to_json(self._clock.timeline) + "\n"
        try:
            write_atomically(self._directory.timeline(self._exchange.me.rank), lambda draft: draft.write_text(text))
        except OSError as error:
            _log.warning("the timeline could not be written: %s", error)

    def add_to_summary(self, summary: RunSummary) -> None:
        """Add the simulated time, and the reasons why the same seed may not repeat this result."""
        if self._clock is None:
            return
        exchange, view = self._exchange, self._exchange.view
        causes = dict.fromkeys(self._clock.absences, "was unresponsive")
        for member in view.all_members():
            status = view.status(member)
            if member.generation > 0:
                causes[member.rank] = "was restarted"
            elif status.finish == StopReason.WITHDRAWN:
                causes[member.rank] = "left early"
            elif not status.gone and view.dead(member):
                causes[member.rank] = "failed"
        deviations = [
            Deviation(step=self._clock.absences.get(rank, exchange.job_step), reason=f"worker {rank} {cause}")
            for rank, cause in sorted(causes.items())
        ]
        if step := self._resumed_step():
            deviations.insert(0, Deviation(step=step, reason="the job was resumed from a checkpoint"))
        summary["simulated_seconds"] = max(self._clock.times())
        summary["deviations"] = deviations
