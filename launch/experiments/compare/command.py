"""`gosgd compare`: train all rows for the same time, give the baselines more time, and write the verdict."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from gosgd.configs.loader import LoadedConfig, with_values
from gosgd.configs.secret_store import write_config
from gosgd.launch.calibration.cluster_file import ClusterFile
from gosgd.launch.calibration.sources import Sources
from gosgd.launch.errors import DONE, FAILED, RunFailedError, print_message
from gosgd.launch.experiments.compare.baseline_search import BaselineSearch, most_work
from gosgd.launch.experiments.compare.grid import Grid
from gosgd.launch.experiments.compare.probe import JobProbe, probe
from gosgd.launch.experiments.compare.real_job import RealJob, shrink
from gosgd.launch.experiments.compare.results import OUTRUN, Result, find_winner, has_hardly_learned
from gosgd.launch.experiments.compare.rows import DEFAULT, select_rows
from gosgd.launch.experiments.compare.schedules import RateCurve
from gosgd.launch.experiments.compare.stages import Stages
from gosgd.launch.experiments.compare.study import Study, StudyInterrupted, check_own_files
from gosgd.launch.experiments.compare.verdict import Findings, make_table, make_verdict
from gosgd.launch.experiments.report.verdict import VERDICT_FILE, ComparisonVerdict
from gosgd.launch.experiments.sweep.comparison import update_comparison
from gosgd.launch.experiments.sweep.folder import SweepFolder
from gosgd.launch.experiments.sweep.runs import file_lock, write_text
from gosgd.launch.experiments.sweep.scheduler import Machine, Scheduler
from gosgd.launch.jobs.yaml_plan import check_settings
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.summary_line import join_with_and
from gosgd.trainers.run_files.run_directory import RESOLVED_CONFIG_FILE
from gosgd.utils.atomic_files import to_json
from gosgd.utils.durations import format_duration
from gosgd.utils.errors import UserError
from gosgd.utils.secret_options import mask_secrets

_BEST_FILE = "best.yaml"
_VALIDATES_SINCE = 15  # a version of the run directory


class Options(NamedTuple):
    """The command's options, and where the figures of the job's `simulate` section come from."""

    out: Path | None
    shrink: Sequence[str]
    methods: Sequence[str]
    seeds: int
    tune: Sequence[str]
    ignore_changed_files: bool
    sources: Sources
    cluster_file: ClusterFile | None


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
        real.trial(options.shrink), folder, Scheduler(fork_server, machine), len(machine.gpus), options.seeds, grid
    )
    folder.create()
    with file_lock(folder.path / ".comparison-lock", wait=False) as is_locked:
        if not is_locked:
            raise UserError(
                f"--out: got {folder.path}, which another comparison is using; wait for it to end, or use a different"
                " directory"
            )
        try:
            return _write_results(study, _train(study, real, selected, options))
        except StudyInterrupted:
            print_message("run the same command again to continue the comparison")
            raise


def _train(study: Study, real: RealJob, selected: Sequence[str], options: Options) -> Findings:
    print_message("trying the job")
    probe_folder = SweepFolder(study.folder.path / ".probe")
    probe_folder.ignore_changed_files = study.folder.ignore_changed_files
    short_study = replace(study, folder=probe_folder, seeds=1, grid=Grid({}), variants={}, later_work=math.inf)
    found = probe(short_study, real, study.grid, study.began_before(_VALIDATES_SINCE))
    if options.cluster_file is not None:
        options.cluster_file.check_model(real.model.nbytes if real.model else found.planner.trained.vector.nbytes)
    study.job, study.split = found.planner.job, found.split
    study.can_divide_batches = found.planner.traits.can_divide_batches
    for name in (_BEST_FILE, VERDICT_FILE):  # an interrupted comparison must not leave those of an earlier one
        (study.folder.path / name).unlink(missing_ok=True)

    stages = Stages(study, found)
    try:
        return replace(_train_stages(stages, found, real, selected), sources=options.sources.text)
    except StudyInterrupted, KeyboardInterrupt:
        if finished := stages.finished:
            budget_s = found.planner.budget_s
            equal = [result for result in finished if result.row.budget_s == budget_s]
            table = make_table(found, equal, [result for result in finished if result.row.budget_s != budget_s])
            print(
                table.terminal_table(), "", "The comparison is incomplete, so it has no verdict.", sep="\n", flush=True
            )
        raise


def _train_stages(stages: Stages, found: JobProbe, real: RealJob, selected: Sequence[str]) -> Findings:
    planner = found.planner
    stages.check_grid(selected)
    optimizer_trials = stages.choose_optimizer()
    print_message(f"training each row for {format_duration(planner.budget_s)} of simulated time")
    rows = planner.rows(selected)
    stages.study.later_work = most_work(stages, [row for row in rows if row.is_baseline])
    results = stages.train_for_equal_time(rows, selected)
    if all(result.score is None for result in results):
        raise RunFailedError("; ".join(f"{result.name} {result.outcome.problem}" for result in results))
    winner, tied = find_winner(results, found.initial_score)
    has_learned = not has_hardly_learned(results, found.initial_score)
    findings = Findings(
        found, real, optimizer_trials, results, winner, tied, has_learned, is_complete=DEFAULT in selected
    )
    if problem := _schedule_problem(found, real, results):
        return replace(findings, schedule_problem=problem)
    baselines = [result for result in results if result.row.is_baseline and result.score is not None]
    if winner.row.is_baseline or not baselines or not has_learned or findings.equal_on_test_data:
        return findings
    outrun = [result for result in results if result.outcome.problem == OUTRUN]
    search = BaselineSearch(stages, [*baselines, *outrun], winner)
    speedup = search.run()
    longer = sorted(search.longer, key=lambda result: (result.row.method, result.row.budget_s))
    problem = _schedule_problem(found, real, longer)
    return replace(findings, speedup=None if problem else speedup, longer=longer, schedule_problem=problem)


def _schedule_problem(found: JobProbe, real: RealJob, results: Sequence[Result]) -> str:
    """Return what is wrong if a loop's rows have not all run through its whole schedule, and how to fix it."""
    curves = {result.name: RateCurve.of(result.outcome.runs[0]) for result in results if result.outcome.runs}
    if real.job.config.loop is None or not curves:
        return ""
    reference = found.rates or max(curves.values(), key=lambda curve: curve.steps)
    if names := [name for name, curve in curves.items() if not curve.follows(reference)]:
        return (
            f"The learning rates of {join_with_and(names)} did not run through the job's whole schedule, so there is no"
            " speed-up. Pass the scheduler to worker.attach, or compute the rate from worker.step."
        )
    if real.is_shrunken and reference.ends_in_warmup:
        return (
            "The shrunken job ends during its warm-up, so there is no speed-up. Shrink the warm-up too. If it counts"
            " epochs, shrink train.steps instead of train.epochs, which keeps the whole schedule."
        )
    return ""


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
