"""`gosgd compare`: train all rows for the same time, give DDP more time, and write the verdict."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from gosgd.configs.loader import LoadedConfig, with_values
from gosgd.configs.secret_store import write_config
from gosgd.launch.errors import DONE, FAILED, RunFailedError, print_message
from gosgd.launch.experiments.compare.probe import probe
from gosgd.launch.experiments.compare.results import Result, find_winner, speedup_range
from gosgd.launch.experiments.compare.rows import select_rows
from gosgd.launch.experiments.compare.stages import Stages
from gosgd.launch.experiments.compare.study import Grid, Study, check_own_files
from gosgd.launch.experiments.compare.verdict import format_rows, verdict_lines
from gosgd.launch.experiments.sweep.comparison import update_comparison
from gosgd.launch.experiments.sweep.folder import SweepEntry, SweepFolder
from gosgd.launch.experiments.sweep.runs import write_text
from gosgd.launch.experiments.sweep.scheduler import Machine, Scheduler
from gosgd.launch.jobs.yaml_plan import check_settings
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RESOLVED_CONFIG_FILE
from gosgd.utils.atomic_files import to_json
from gosgd.utils.durations import format_duration
from gosgd.utils.secret_options import mask_secrets


def compare(
    job: LoadedConfig[RunConfig],
    out: Path | None,
    methods: Sequence[str],
    seeds: int,
    tune: Sequence[str],
    ignore_changed_files: bool,
    fork_server: ForkServer,
) -> int:
    """Compare the methods on a job with a `simulate` section, and return the exit code."""
    selected, grid = select_rows(methods), Grid.parse(tune, job)
    check_settings(with_values(job, {"exchange": {"method": "none"}}))
    folder = SweepFolder(out or _default_directory(job.config.name))
    folder.target, folder.verdict, folder.ignore_changed_files = None, [], ignore_changed_files
    check_own_files(folder.path)
    machine = Machine.detect()
    study = Study(job, folder, Scheduler(fork_server, machine), len(machine.gpus), seeds, grid)
    folder.create()
    print_message("trying the job")
    found = probe(
        replace(
            study, folder=SweepFolder(folder.path / ".probe"), seeds=1, grid=Grid({}), variants={}, later_work=math.inf
        )
    )
    planner = found.planner
    study.job = planner.job
    for name in ("best.yaml", "verdict.json"):  # an interrupted comparison must not leave those of an earlier one
        (folder.path / name).unlink(missing_ok=True)

    stages = Stages(study, found)
    rows = [planner.row(method) for method in selected] or planner.default_rows()
    print_message(f"training each row for {format_duration(planner.budget_s)} of simulated time")
    results = stages.train({row.method: row for row in rows})
    if all(result.score is None for result in results):
        raise RunFailedError("; ".join(f"{result.name} {result.outcome.problem}" for result in results))
    winner, tied = find_winner(results, found.initial_score)
    baselines = [result for result in results if result.row.is_baseline and result.score is not None]
    if not winner.row.is_baseline:
        stages.give_more_time(baselines, winner)
    longer = sorted(stages.longer, key=lambda result: (result.row.method, result.row.budget_s))

    folder.verdict = list(verdict_lines(found, results, longer, winner, tied, folder.path / "best.yaml"))
    # The report has ten colours, which leaves two for the longer runs whose scores enclose the winner's.
    behind = sorted((result for result in longer if result.cost > winner.cost), key=lambda result: result.cost)
    ahead = sorted((result for result in longer if result.cost <= winner.cost), key=lambda result: result.seconds or 0)
    study.run([str(run.variant) for result in (*results, *behind[:1], *ahead[:1]) for run in result.outcome.runs[:1]])
    write_config(folder.path / "best.yaml", _best_job(folder, winner.outcome.entries[0], planner.job.config))
    low_and_high = speedup_range(winner, [*baselines, *longer]) if baselines and not winner.row.is_baseline else None
    verdict = {
        "best": winner.name,
        "speedup_range": low_and_high and low_and_high[:2],
        "baseline": low_and_high and low_and_high[2] and low_and_high[2].name,
        "ties": [result.name for result in tied],
        "metric": found.metric.name,
        "budget_seconds": planner.budget_s,
        "rows": [_record(result) for result in results if result.score is not None],
        "longer_rows": [_record(result) for result in longer if result.score is not None],
        "left_out": {result.name: result.outcome.problem for result in (*results, *longer) if result.score is None},
        "text": folder.verdict,
    }
    write_text(folder.path / "verdict.json", to_json(mask_secrets(verdict), indent=1) + "\n")
    print(format_rows([*results, *longer]), "", *folder.verdict, "", sep="\n", flush=True)
    update_comparison(folder.path)
    print(folder.path / "report.html")
    return FAILED if any(result.outcome.has_failed for result in (*results, *longer)) else DONE


def _default_directory(name: str) -> Path:
    path = Path("runs", name)  # the job itself may have been trained there
    return Path("runs", f"{name}-compare") if (path / RESOLVED_CONFIG_FILE).exists() else path


def _best_job(folder: SweepFolder, entry: SweepEntry, job: RunConfig) -> str:
    """Return the winning run as YAML, with the job's own intervals, unless evaluations select its best model."""
    intervals = {"run.log_every": job.run.log_every} | (
        {} if job.train.monitor else {"run.eval_every": job.run.eval_every}
    )
    combination = replace(entry.combination, loaded=with_values(entry.combination.loaded, intervals))
    return folder.launchable_job(entry._replace(combination=combination), "best")


def _record(result: Result) -> dict[str, Any]:
    return {
        "name": result.name,
        "steps": result.row.steps,
        "simulated_seconds": result.seconds,
        "score": result.score,
        "scores": result.scores,
        "tuned": result.outcome.runs[0].tuning.values,
        "runs": [entry.run.name for entry in result.outcome.entries],
    }
