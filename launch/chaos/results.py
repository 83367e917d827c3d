"""Results of `gosgd chaos`: a job under faults compared with the same job without faults."""

import statistics
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from gosgd.launch.chaos.fault_injector import FaultInjector, ProgressSnapshot, WorkerRestart
from gosgd.launch.output import metric_format, number, table
from gosgd.trainers.run_files.run_directory import RunDirectory, read_lines
from gosgd.trainers.run_files.run_summary import task_metrics
from gosgd.utils.durations import format_duration

_OUTAGE_MARGIN_S = 0.5


@dataclass(frozen=True)
class JobRecord:
    """Measurements of one job, collected from the fault injector and the run directory."""

    workers: int
    began: float  # Unix time at which every worker had taken its first step
    snapshots: list[ProgressSnapshot]
    events: list[dict[str, Any]]
    recoveries: list[WorkerRestart]
    down: list[tuple[int, float, float]]  # (rank, start, end) of each worker outage
    # Per worker and logging interval: (rank, start time, end time, duration of the slowest weight exchange in ms).
    waits: list[tuple[int, float, float, float]]
    ledgers: list[bool]  # per evaluation, whether the push-sum weights summed to 1; empty without push-sum
    summary: dict[str, Any]

    @classmethod
    def of(cls, directory: RunDirectory, injector: FaultInjector, workers: int) -> JobRecord:
        summary, start_time = directory.read_summary(), injector.began
        assert summary is not None and start_time is not None
        waits = []
        for worker in range(workers):
            interval_start = start_time
            for line in read_lines(directory.path / "workers" / str(worker) / "metrics.jsonl"):
                waits.append((worker, interval_start, line["time"], line["exchange"]["longest_ms"]))
                interval_start = line["time"]
        mass_checks = [line["ledger"]["balanced"] for line in read_lines(directory.metrics) if line.get("ledger")]
        injector_records = (injector.snapshots, injector.events, injector.recoveries, injector.down)
        return cls(workers, start_time, *injector_records, waits, mass_checks, summary)

    def training_seconds(self) -> float:
        """Return the seconds from the start of training until the first worker finished."""
        end_times = [snapshot.time for snapshot in self.snapshots if snapshot.finished] or [self.snapshots[-1].time]
        return end_times[0] - self.began

    def steps_within(self, seconds: float) -> float:
        """Return the total steps that the workers took in the first `seconds` of training, by linear interpolation."""
        return self._steps_at(self.began + seconds) - self._steps_at(self.began)

    def _steps_at(self, timestamp: float) -> float:
        earlier_snapshots = [snapshot for snapshot in self.snapshots if snapshot.time <= timestamp]
        later_snapshots = [snapshot for snapshot in self.snapshots if snapshot.time > timestamp]
        if not earlier_snapshots:
            return float(self.snapshots[0].steps)
        if not later_snapshots:
            return float(earlier_snapshots[-1].steps)
        left, right = earlier_snapshots[-1], later_snapshots[0]
        return left.steps + (right.steps - left.steps) * (timestamp - left.time) / (right.time - left.time)

    def downtime(self, seconds: float) -> float:
        """Return the workers' total downtime (dead, rejoining or suspended) within the first `seconds`."""
        end = self.began + seconds
        return sum(max(0.0, min(down_end, end) - max(down_start, self.began)) for _, down_start, down_end in self.down)

    def longest_pause(self) -> float:
        """Return the longest time in seconds during which the sampled step count of the whole job stood still."""
        snapshots = [
            snapshot
            for snapshot in self.snapshots
            if self.began <= snapshot.time <= self.began + self.training_seconds()
        ]
        pauses = [
            [snapshot.time for snapshot in group]
            for _, group in groupby(snapshots, key=lambda snapshot: snapshot.steps)
        ]
        return max((times[-1] - times[0] for times in pauses), default=0.0)

    def longest_wait_ms_when_up(self) -> float:
        """Return the longest time in ms that a weight exchange blocked a worker that was not killed or suspended."""
        healthy_waits_ms = [
            wait_ms
            for worker, since, until, wait_ms in self.waits
            if not any(
                rank == worker and since - _OUTAGE_MARGIN_S <= up_at and down_at <= until + _OUTAGE_MARGIN_S
                for rank, down_at, up_at in self.down
            )
        ]
        return max(healthy_waits_ms, default=0.0)


def compare_runs(undisturbed: JobRecord, disturbed: JobRecord) -> dict[str, Any]:
    """Compare the throughput, communication delays and model quality of a run with faults and a run without.

    In the result, `kept` is the throughput with faults divided by the throughput without. `kept_without_downtime` is
    the same ratio, not counting the time that workers spent dead, restarting or suspended.
    """
    seconds = min(undisturbed.training_seconds(), disturbed.training_seconds())
    steps, baseline_steps = disturbed.steps_within(seconds), undisturbed.steps_within(seconds)
    downtime_s = disturbed.downtime(seconds)
    relative_throughput = steps / max(baseline_steps, 1e-9)
    restarts = [restart for restart in disturbed.recoveries if not restart.killed_again]
    mass_checks = disturbed.ledgers
    return {
        "workers": disturbed.workers,
        "seconds": seconds,
        "faults": Counter(event["event"] for event in disturbed.events),
        "killed": len(disturbed.recoveries),
        "steps": steps,
        "steps_undisturbed": baseline_steps,
        "kept": relative_throughput,
        "downtime_s": downtime_s,
        "kept_without_downtime": relative_throughput / (1 - downtime_s / (disturbed.workers * seconds)),
        "longest_wait_ms": disturbed.longest_wait_ms_when_up(),
        "longest_wait_undisturbed_ms": undisturbed.longest_wait_ms_when_up(),
        "longest_pause_s": disturbed.longest_pause(),
        "longest_pause_undisturbed_s": undisturbed.longest_pause(),
        "recovery_s": _median_and_max(
            restart.first_step - restart.killed for restart in restarts if restart.first_step is not None
        ),
        "up_to_training_s": _median_and_max(
            restart.first_step - restart.joined
            for restart in restarts
            if restart.first_step is not None and restart.joined is not None
        ),
        "not_recovered": sum(restart.first_step is None for restart in restarts),
        "ledger_audits": len(mass_checks),
        "ledger_balanced": all(mass_checks) if mass_checks else None,
        "mass_total": disturbed.summary["mass_total"],
        "mass_lost": disturbed.summary["mass_lost"],
        "figures": task_metrics(disturbed.summary),
        "figures_undisturbed": task_metrics(undisturbed.summary),
        "accuracy": disturbed.summary.get("accuracy"),
        "accuracy_undisturbed": undisturbed.summary.get("accuracy"),
        "consensus_error": disturbed.summary["consensus_error"],
    }


def _median_and_max(values: Iterable[float]) -> dict[str, float] | None:
    sorted_values: Sequence[float] = sorted(values)
    return {"median": statistics.median(sorted_values), "max": sorted_values[-1]} if sorted_values else None


def format_results(found: dict[str, Any], folder: Path) -> str:

    def format_times(seconds: dict[str, float] | None) -> str:
        if seconds is None:
            return "-"
        return f"median {format_duration(seconds['median'])}, longest {format_duration(seconds['max'])}"

    mass_text = None
    if found["mass_total"] is not None:
        quantifier = "NOT ALL" if found["ledger_balanced"] is False else "all"
        mass_text = (
            f"{found['mass_total']:.6f}, {found['mass_lost']:.6f} of it lost with killed workers; conserved in"
            f" {quantifier} of {found['ledger_audits']} audits"
        )
    faults_text = ", ".join(f"{count} x {kind}" for kind, count in sorted(found["faults"].items()))
    waits = found["longest_wait_ms"], found["longest_wait_undisturbed_ms"]
    pauses = found["longest_pause_s"], found["longest_pause_undisturbed_s"]
    metric_pairs = {name: (value, found["figures_undisturbed"][name]) for name, value in found["figures"].items()}
    rows = [
        ("workers", str(found["workers"])),
        ("faults", f"{faults_text}; {found['killed']} processes killed"),
        ("compared over", f"{found['seconds']:.0f} s"),
        ("steps kept", f"{found['kept']:.2%} of {found['steps_undisturbed']:,.0f}"),
        ("  without downtime", f"{found['kept_without_downtime']:.2%} ({found['downtime_s']:.0f} worker-seconds)"),
        ("longest exchange", f"{waits[0]:.1f} ms for a healthy worker, {waits[1]:.1f} ms without faults"),
        ("longest pause", f"{pauses[0]:.1f} s without a step of any worker, {pauses[1]:.1f} s without faults"),
        ("recovery", f"{format_times(found['recovery_s'])} from a kill to the worker's next step"),
        ("  after joining", format_times(found["up_to_training_s"])),
        ("not recovered", f"{found['not_recovered']} (killed at the end)"),
        *([("mass", mass_text)] if mass_text else []),
        *(
            (name.replace("_", " "), ", undisturbed ".join(number(value, metric_format(name)) for value in pair))
            for name, pair in metric_pairs.items()
        ),
        ("files", str(folder)),
    ]
    return f"under faults\n{table(rows, left=2)}"
