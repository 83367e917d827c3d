"""`gosgd compare`: train all rows for the same time, give the baselines more time, and write the verdict."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from gosgd.configs.loader import LoadedConfig, with_values
from gosgd.configs.secret_store import write_config
from gosgd.launch.errors import DONE, FAILED, RunFailedError, print_message
from gosgd.launch.experiments.compare.baseline_search import BaselineSearch
from gosgd.launch.experiments.compare.probe import probe
from gosgd.launch.experiments.compare.real_job import RealJob, shrink
from gosgd.launch.experiments.compare.results import find_winner, has_hardly_learned
from gosgd.launch.experiments.compare.rows import DEFAULT, select_rows
from gosgd.launch.experiments.compare.stages import Stages
from gosgd.launch.experiments.compare.study import Grid, Study, check_own_files
from gosgd.launch.experiments.compare.verdict import Findings, make_verdict
from gosgd.launch.experiments.report.verdict import VERDICT_FILE, ComparisonVerdict
from gosgd.launch.experiments.sweep.comparison import update_comparison
from gosgd.launch.experiments.sweep.folder import SweepFolder
from gosgd.launch.experiments.sweep.runs import file_lock, write_text
from gosgd.launch.experiments.sweep.scheduler import Machine, Scheduler
from gosgd.launch.jobs.yaml_plan import check_settings
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RESOLVED_CONFIG_FILE
from gosgd.utils.atomic_files import to_json
from gosgd.utils.durations import format_duration
from gosgd.utils.errors import UserError
from gosgd.utils.secret_options import mask_secrets

_BEST_FILE = "best.yaml"


class Options(NamedTuple):
    """The command's options, apart from those that describe the cluster."""

    out: Path | None
    shrink: Sequence[str]
    methods: Sequence[str]
    seeds: int
    tune: Sequence[str]
    ignore_changed_files: bool


def compare(job: LoadedConfig[RunConfig], options: Options, fork_server: ForkServer) -> int:
    """Compare the methods for a job with a `simulate` section, and return the exit code."""
    trial_job = shrink(job, options.shrink)
    selected, grid = select_rows(options.methods), Grid.parse(options.tune, trial_job)
    for one in (job, trial_job):
        check_settings(with_values(one, {"exchange": {"method": "none"}}))
    folder = SweepFolder(options.out or _default_directory(job.config.name))
    folder.target, folder.verdict, folder.ignore_changed_files = None, [], options.ignore_changed_files
    check_own_files(folder.path)
    ComparisonVerdict.read(folder.path)  # raises for that of a later release, which must not be overwritten
    real = RealJob.inspect(job, bool(options.shrink), fork_server)
    machine = Machine.detect()
    study = Study(
        real.timed(trial_job), folder, Scheduler(fork_server, machine), len(machine.gpus), options.seeds, grid
    )
    folder.create()
    with file_lock(folder.path / ".comparison-lock", wait=False) as is_locked:
        if not is_locked:
            raise UserError(
                f"--out: got {folder.path}, which another comparison is using; wait for it to end, or use a different"
                " directory"
            )
        return _write_results(study, _train(study, real, selected))


def _train(study: Study, real: RealJob, selected: Sequence[str]) -> Findings:
    print_message("trying the job")
    probe_folder = SweepFolder(study.folder.path / ".probe")
    probe_folder.ignore_changed_files = study.folder.ignore_changed_files
    short_study = replace(study, folder=probe_folder, seeds=1, grid=Grid({}), variants={}, later_work=math.inf)
    found = probe(short_study, real.model and real.model.steps)
    planner = found.planner
    study.job = planner.job
    for name in (_BEST_FILE, VERDICT_FILE):  # an interrupted comparison must not leave those of an earlier one
        (study.folder.path / name).unlink(missing_ok=True)

    stages = Stages(study, found)
    optimizer_trials = stages.choose_optimizer()
    print_message(f"training each row for {format_duration(planner.budget_s)} of simulated time")
    trained = stages.train({row.method: row for row in planner.rows(selected)})
    results = list({result.name: result for result in trained}.values())
    if all(result.score is None for result in results):
        raise RunFailedError("; ".join(f"{result.name} {result.outcome.problem}" for result in results))
    winner, tied = find_winner(results, found.initial_score)
    has_learned = not has_hardly_learned(min(results, key=lambda result: result.cost), found.initial_score)
    findings = Findings(
        found, real, optimizer_trials, results, winner, tied, has_learned, is_complete=DEFAULT in selected
    )
    baselines = [result for result in results if result.row.is_baseline and result.score is not None]
    if winner.row.is_baseline or not baselines or not has_learned:
        return findings
    search = BaselineSearch(stages, baselines, winner)
    speedup = search.run()
    longer = sorted(search.longer, key=lambda result: (result.row.method, result.row.budget_s))
    return replace(findings, speedup=speedup, longer=longer)


def _write_results(study: Study, findings: Findings) -> int:
    folder, results = study.folder, [*findings.results, *findings.longer]
    verdict = make_verdict(findings, folder.path / _BEST_FILE)
    folder.verdict = verdict.text
    study.run([result.name for result in results if result.outcome.runs])
    entry = findings.winner.outcome.entries[0]
    best = replace(entry.combination, loaded=with_values(findings.real.job, verdict.settings))
    write_config(folder.path / _BEST_FILE, folder.launchable_job(entry._replace(combination=best), "best"))
    write_text(folder.path / VERDICT_FILE, to_json(mask_secrets(verdict.model_dump()), indent=1) + "\n")
    print(verdict.terminal_table(), "", *verdict.text, "", sep="\n", flush=True)
    update_comparison(folder.path)
    print(folder.path / "report.html")
    return FAILED if any(result.outcome.has_failed for result in results) else DONE


def _default_directory(name: str) -> Path:
    path = Path("runs", name)  # the job itself may have been trained there
    return Path("runs", f"{name}-compare") if (path / RESOLVED_CONFIG_FILE).exists() else path
