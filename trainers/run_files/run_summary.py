"""Writes final/summary.json, which holds a job's results and tells the launcher that the job has finished."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NotRequired

from typing_extensions import TypedDict

from gosgd.trainers.run_files.events import EventSummary, add_events
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.atomic_files import to_json, write_atomically
from gosgd.utils.format_versions import SUMMARY

if TYPE_CHECKING:  # `gosgd status` reads summaries without torch
    from gosgd.gossip.methods import Exchange


class Deviation(TypedDict):
    """An event, such as a worker failure, after which results may differ from torchrun or from a repeated run."""

    step: int
    reason: str
    check: NotRequired[str]  # the named check that this event has failed


class WorkerCoverage(TypedDict):
    """The number of workers included in an aggregated result, and the ranks that are missing."""

    workers: int
    missing: list[int]


class RunSummary(EventSummary):
    """The task-independent entries of final/summary.json. All other entries are task metrics, such as `loss`."""

    format_version: int
    name: str
    method: str
    workers: int
    steps: int
    epochs: float | None
    steps_total: int
    samples_per_second: float | None
    seconds: float
    mass_total: float | None  # total push-sum weight at the end, as a fraction of the initial total
    mass_lost: float | None  # push-sum weight that was lost with failed workers
    consensus_error: float | None
    interrupted: bool
    job: int  # number of times that the run was resumed
    diverged: bool
    sent_bytes_per_worker: NotRequired[float]
    time_breakdown: NotRequired[list[dict[str, float]]]  # each worker's `rank`, and its seconds by activity
    traffic: NotRequired[list[dict[str, Any]]]  # each worker's `rank` and `sent_bytes_to`
    stragglers: NotRequired[list[int]]
    bottleneck: NotRequired[dict[str, Any] | None]
    worker_hosts: NotRequired[dict[str, str]]  # host name by rank, in a job on several hosts
    consensus_error_estimated: NotRequired[bool]  # whether it comes from a sample of the weights
    simulated_seconds: NotRequired[float]
    deviations: NotRequired[list[Deviation]]
    missing_workers: NotRequired[list[int]]  # ranks whose last weights the final model lacks
    repaired_workers: NotRequired[list[int]]  # ranks whose last weights it has from their checkpoints
    allowed: NotRequired[list[str]]  # the checks that the user has turned off
    orthogonal_share: NotRequired[float]  # of the trained weights, with Muon or `orthogonalize`
    best: NotRequired[dict[str, Any] | None]
    patience: NotRequired[int | None]
    stopped_early: NotRequired[bool]
    held_out: NotRequired[str]  # name of the evaluation split: "test" or "validation"
    test_metrics: NotRequired[dict[str, float]]  # of the best or else the final model, after a run on validation data
    eval_local: NotRequired[WorkerCoverage]  # workers whose own, unaveraged models were evaluated
    pooled_sets: NotRequired[WorkerCoverage]  # workers whose test sets the final metrics include


def task_metrics(summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return a summary's model metrics, such as `loss`, `accuracy` and `local_accuracy`."""
    return {name: value for name, value in summary.items() if name not in RunSummary.__annotations__}


def build_run_summary(
    name: str,
    method: str,
    exchange: Exchange,
    directory: RunDirectory,
    samples_per_step: float,
    start_time: float,
    end_time: float | None = None,
) -> RunSummary:
    """Build a summary with step counts and throughput. The counts are in shared memory, so call before freeing it.

    Args:
        start_time: start time of the job as a Unix timestamp.
        end_time: when the final model was ready; now by default.
    """
    summary = empty_summary(name, method, exchange.job.workers, directory)
    summary["seconds"] = (end_time or time.time()) - start_time
    summary["steps"] = exchange.counter.job_step
    summary["steps_total"] = exchange.counter.total_steps(earlier=True)
    if exchange.job.checks.allowed:
        summary["allowed"] = sorted(exchange.job.checks.allowed)
    if samples_per_step:
        summary["samples_per_second"] = (
            exchange.counter.total_steps() * samples_per_step / max(summary["seconds"], 1e-9)
        )
    return summary


def empty_summary(name: str, method: str, workers: int, directory: RunDirectory) -> RunSummary:
    summary: RunSummary = {
        "format_version": SUMMARY.version,
        "name": name,
        "method": method,
        "workers": workers,
        "steps": 0,
        "epochs": None,
        "steps_total": 0,
        "samples_per_second": None,
        "seconds": 0.0,
        "mass_total": None,
        "mass_lost": None,
        "consensus_error": None,
        "interrupted": False,
        "job": directory.job_number(),
        "diverged": False,
    }
    return add_events(summary, directory)


def summary_text(summary: RunSummary, metrics: Mapping[str, float | None]) -> str:
    """Serialize the summary and the task metrics as JSON. Metrics are None if the model was not evaluated."""
    diverged = not math.isfinite(metrics.get("loss") or 0.0)
    return to_json({**summary, "diverged": diverged, **task_metrics(metrics)}, indent=2) + "\n"


def write_summary(directory: RunDirectory, summary: RunSummary, metrics: Mapping[str, float | None]) -> None:
    write_atomically(directory.summary, lambda temp_path: temp_path.write_text(summary_text(summary, metrics), "utf-8"))


def update_summary(directory: RunDirectory, **entries: Any) -> None:
    text = to_json(directory.stored_summary() | entries, indent=2) + "\n"
    write_atomically(directory.summary, lambda temp_path: temp_path.write_text(text, "utf-8"))
