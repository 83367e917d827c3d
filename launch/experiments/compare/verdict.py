"""Words the answer of a comparison, with everything that qualifies it."""

import math
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from gosgd.configs.loader import dump_value, flatten
from gosgd.launch.experiments.compare.planner import Planner
from gosgd.launch.experiments.compare.probe import JobProbe, global_batch
from gosgd.launch.experiments.compare.real_job import RealJob
from gosgd.launch.experiments.compare.results import OUTRUN, Result, SpeedUp
from gosgd.launch.experiments.compare.rows import DDP, DDP_BF16, NO_COMMUNICATION, ONE_GPU, ONE_NODE, as_overrides
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.notes import optimizer_notes
from gosgd.launch.experiments.report.run_reader import RunData
from gosgd.launch.experiments.report.simulated_cluster import describe_cluster
from gosgd.launch.experiments.report.verdict import ComparisonVerdict, RowTable, VerdictRow, format_range, round_down
from gosgd.launch.experiments.sweep.combinations import Settings, takes_held_out
from gosgd.launch.output import metric_format, number
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.summary_line import join_with_and
from gosgd.utils.byte_sizes import size
from gosgd.utils.durations import format_duration

_RATE_KEYS = (".lr", "_lr", ".learning_rate")


@dataclass(frozen=True)
class Findings:
    """What a comparison has measured.

    Attributes:
        optimizer_trials: one GPU without and with `train.orthogonalize`, if that was tried.
        is_complete: whether all baselines were trained, rather than those of `--methods`.
        schedule_problem: the answer if a row has not run through the job's whole schedule.
        sources: the sentences that tell which figures of the cluster were measured, and which assumed.
    """

    probe: JobProbe
    real: RealJob
    optimizer_trials: Sequence[Result]
    results: Sequence[Result]
    winner: Result
    tied: Sequence[Result]
    has_learned: bool
    is_complete: bool
    longer: Sequence[Result] = ()
    speedup: SpeedUp | None = None
    schedule_problem: str = ""
    sources: Sequence[str] = ()

    @property
    def planner(self) -> Planner:
        return self.probe.planner

    @property
    def tuned(self) -> Settings:
        return self.winner.outcome.runs[0].tuning.values

    @property
    def is_stand_in(self) -> bool:
        return self.real.is_stand_in(self.planner.trained.vector.nbytes)

    @property
    def is_valid(self) -> bool:
        return self.has_learned and not self.schedule_problem

    @property
    def equal_on_test_data(self) -> Result | None:
        """A baseline that has lost on validation data, but reaches the winner's test score in the same time."""
        baselines = (result for result in self.results if result.row.is_baseline)
        return next((result for result in baselines if result.cost <= self.winner.cost), None)

    @property
    def has_tuned_rate(self) -> bool:
        """Whether each row has a tuned learning rate. If a loop names its own differently, any option may be that."""
        rates = _learning_rates(self.planner.job.config)

        def may_be_rate(key: str) -> bool:
            return not rates or key in rates or key.endswith(_RATE_KEYS)

        trained = (one for one in (*self.results, *self.longer) if one.outcome.runs and not one.row.is_control)
        tuned_keys_by_row = (result.outcome.runs[0].tuning.values for result in trained)
        return all(any(map(may_be_rate, keys)) for keys in tuned_keys_by_row)


def make_table(found: JobProbe, results: Sequence[Result], longer: Sequence[Result]) -> RowTable:
    return RowTable(
        metric=found.metric.name,
        higher_is_better=found.metric.is_maximized,
        budget_seconds=found.planner.budget_s,
        rows=[_record(result, found.planner) for result in results if result.score is not None],
        longer_rows=[_record(result, found.planner) for result in longer if result.score is not None],
    )


def make_verdict(findings: Findings, job_file: Path) -> ComparisonVerdict:
    planner, winner, speedup = findings.planner, findings.winner, findings.speedup
    settings = findings.real.settings(winner.row, planner)
    if not findings.real.is_shrunken:
        settings |= findings.tuned
    results = [*findings.results, *findings.longer]
    return ComparisonVerdict(
        **dict(make_table(findings.probe, findings.results, findings.longer)),
        best=winner.name,
        baseline=speedup.first.name if speedup and speedup.first else None,
        speedup_range=speedup and (speedup.low, speedup.high),
        provisional=not findings.has_tuned_rate,
        ties=[result.name for result in findings.tied],
        left_out={result.name: result.outcome.problem for result in results if result.score is None},
        orthogonalize=bool(planner.optimizer_settings) or planner.job.config.train.orthogonalize,
        chosen_on_validation_data=not findings.probe.why_no_validation,
        settings=settings,
        text=[*_lines(findings), *_how_to_train(findings, settings, job_file)],
    )


def _record(result: Result, planner: Planner) -> VerdictRow:
    row, runs = result.row, result.outcome.runs
    assert result.seconds is not None and result.score is not None
    counts = [count for run in runs if (count := _bytes_between_nodes(run)) is not None]
    measured = fmean(counts) * planner.real_bytes / planner.flat.vector.nbytes if counts else None
    return VerdictRow(
        name=result.name,
        method=row.method,
        is_baseline=row.is_baseline,
        is_control=row.is_control,
        settings=_describe_settings(result, planner),
        steps=row.steps,
        simulated_seconds=result.seconds,
        bytes_sent=row.sent_bytes * row.steps if row.shortcut else measured,
        score=result.score,
        scores=result.scores,
        validation_score=result.on_validation_data.score if result.metric.is_tested else None,
        tuned=runs[0].tuning.values,
        tuned_at_edge=list(runs[0].tuning.edges),
        same_rank_seconds=row.same_rank_share * result.seconds if row.same_rank_share < 1 else None,
        is_timed_by_prediction=bool(row.shortcut),
        runs=[entry.run.name for entry in result.outcome.entries],
    )


def _bytes_between_nodes(run: RunData) -> float | None:
    """Return the mean bytes that a node's workers have sent to other nodes, or to a parameter server."""
    if "traffic" not in run.summary:
        return None if run.config["run.workers"] > 1 else 0.0
    per_node = run.config["simulate.workers_per_node"]
    total = sum(
        nbytes
        for worker in run.summary["traffic"]
        for peer, nbytes in worker["sent_bytes_to"].items()
        if not peer.isdigit() or int(peer) // per_node != worker["rank"] // per_node
    )
    return float(total / math.ceil(run.config["run.workers"] / per_node))


def _describe_settings(result: Result, planner: Planner) -> str:
    """Return a row's options, with PowerSGD's rank in the real model."""
    row = result.row
    options = flatten(row.settings["exchange"])
    if row.powersgd:
        options["compress.rank"] = planner.real_rank(row.powersgd["rank"])
    words = [
        str(value) if key.endswith(("name", "compress", "dtype")) else f"{key.rpartition('.')[2]}={dump_value(value)}"
        for key, value in options.items()
        if key not in ("method", "find_unused_parameters") and value not in ("powersgd", False, None)
    ]
    return ", ".join([*words, *([f"{row.accumulation} batches per step"] if row.accumulation > 1 else [])])


def _score(result: Result) -> str:
    form = metric_format(result.metric.name)
    return number(result.score, form) + ("" if result.deviation is None else f" ± {number(result.deviation, form)}")


def _in_sentence(name: str) -> str:
    return f"o{name[1:]}" if name.startswith((ONE_GPU, ONE_NODE)) else name


def _lines(findings: Findings) -> Iterator[str]:
    """Yield the cluster, the answer, and what qualifies it."""
    planner, winner, tied = findings.planner, findings.winner, findings.tied
    trained = [result for result in findings.results if result.score is not None]
    run = planner.job.config
    config = flatten(run.model_dump(mode="json"))
    if planner.simulate.model_size and (planner.flat.untrained or findings.real.timed_model):
        config["simulate.model_size"] = size(planner.model_bytes)
    yield f"{run.run.workers} workers, {describe_cluster(config)}; {format_duration(planner.budget_s)} for each method"
    yield _answer(findings)
    yield from _optimizer_line(findings)
    yield _split_line(findings)
    reason = "the task is too easy or too short, or the link too slow, to show a benefit of training together"
    for result in (winner, *tied) if findings.is_valid else ():
        verb = "ties" if tied else "wins"
        if result.row.is_control:
            yield f"A control {verb} ({result.name}): {reason}."
            break
        if result.row.is_alone:
            yield f"{result.name} {verb} without the rest of the cluster: {reason}."
            break
    exact = [result for result in (*trained, *findings.longer) if result.row.method in (DDP, DDP_BF16)]
    if findings.speedup and any(
        one.row.steps >= winner.row.steps and one.cost > winner.cost for one in exact if one.score
    ):
        yield "DDP is behind even after as many steps, so the optimizer or its learning rate contributes to this lead."
    for result in (*findings.results, *findings.longer):
        if result.score is None and result.outcome.problem != OUTRUN:
            yield f"{result.name} {result.outcome.problem or 'has no finite score'}"
    if outrun := [result.name for result in findings.results if result.outcome.problem == OUTRUN]:
        names = join_with_and(outrun)
        yield f"{names} cannot win, because another baseline takes more steps with at least the same batch size."
    groups = group_runs([one for result in trained for one in result.outcome.runs])
    for note in (
        *_baseline_notes(findings),
        *optimizer_notes(groups),
        *_differences(trained, planner),
        *findings.probe.notes,
    ):
        yield f"{note[0].upper()}{note[1:]}."
    own_size = size(planner.trained.vector.nbytes)
    timed = f"Transfers are timed for the trained model's {own_size}; for a larger job, pass that one with --shrink."
    if planner.simulate.model_bytes:
        timed = f"The trained model has {own_size}, and is timed as {size(planner.model_bytes)}."
    if planner.flat.untrained:
        extra = size(planner.real_bytes - planner.model_bytes)
        timed += f" The methods other than DDP also send {extra} of modules that no optimizer trains, such as an EMA."
    yield f"{timed} Start-up and the final average take no simulated time."
    yield from findings.sources
    yield from _next_steps(findings, trained)


def _answer(findings: Findings) -> str:
    winner, name = findings.winner, findings.winner.metric.name
    if findings.schedule_problem:
        return findings.schedule_problem

    def with_score(result: Result) -> str:
        words = f"test {name}" if result.metric.is_tested else name
        return f"{'an' if words[0] in 'aeiou' else 'a'} {words} of {_score(result)}"

    score = with_score(winner)
    if not findings.has_learned:
        score = with_score(winner.on_validation_data)
        initial = number(findings.probe.initial_score, metric_format(name))
        return (
            f"The job has hardly learned, so there is no speed-up: {winner.name} ends with {score}, and began with"
            f" {initial}. Train for more steps, or tune the learning rate."
        )
    text = f"{winner.name} is best, with {score}."
    if findings.tied:
        others = join_with_and([f"{result.name} ({_score(result)})" for result in findings.tied])
        text = f"{winner.name}, with {score}, ties with {others} within the noise."
    if winner.row.is_baseline:
        return f"{text} No other method clearly beats a baseline here, so use {_in_sentence(winner.name)}."
    if equal := findings.equal_on_test_data:
        return (
            f"{text} But {_in_sentence(equal.name)} has {with_score(equal)} in the same time, so there is no speed-up."
        )
    if findings.speedup is None:
        return f"{text} No baseline has a result, so there is no speed-up."
    low, high, first = findings.speedup
    caveat = "" if findings.has_tuned_rate else " (provisional, because the learning rates are not tuned)"
    if first is None:
        text += f" No baseline gets there, so each needs {format_range(low, high)} times as long{caveat}."
    else:
        baseline = _in_sentence(first.row.method)
        text += f" The best baseline, {baseline}, needs {format_range(low, high)} times as long{caveat}."
    return text if round_down(low) > 1 else f"{text} So a speed-up is not established."


def _split_line(findings: Findings) -> str:
    if reason := findings.probe.why_no_validation:
        return f"The winner is chosen on the data that scores it, which flatters it, because {reason}."
    if not findings.winner.metric.is_tested:
        return (
            "The winner is chosen and scored on validation data, which flatters it, because the job has no test score."
        )
    return "All choices are made on validation data. The scores and the speed-up are measured on test data."


def _optimizer_line(findings: Findings) -> Iterator[str]:
    if not findings.optimizer_trials:
        return
    plain, other = (result.on_validation_data for result in findings.optimizer_trials)
    if other.score is None:
        yield f"No row has train.orthogonalize, because its trial {other.outcome.problem or 'has no finite score'}"
        return
    before = plain.outcome.problem or _score(plain)
    split = "" if findings.probe.why_no_validation else "validation "
    change = f"it changes the {split}{other.metric.name} of one GPU from {before} to {_score(other)}"
    if findings.planner.optimizer_settings:
        yield f"Every row has train.orthogonalize, because {change}. That gain is not part of the speed-up."
    else:
        yield f"No row has train.orthogonalize, which brings no clear gain: {change}."


def _baseline_notes(findings: Findings) -> Iterator[str]:
    planner = findings.planner
    if findings.speedup and not findings.is_complete:
        yield "only the baselines in --methods were trained, and another one may be faster"
    if planner.job.config.loop and planner.cluster.has_slow_link and not planner.traits.can_accumulate:
        most = planner.accumulations()[-1]
        yield (
            "the loop does not use worker.micro_batches(), so DDP is tried "
            + (f"with at most {most} batches per step" if most > 1 else "without gradient accumulation")
        )
    results = [*findings.results, *findings.longer]
    if any(result.row.same_rank_share < 1 for result in results):
        estimated = "" if planner.simulate.model_shapes else " (estimated from its size)"
        note = (
            f"PowerSGD is timed with a rank in proportion to the width, {planner.real_width} in the real"
            f" model{estimated} and {planner.width} here"
        )
        yield note + ("; the speed-up's range also covers the same rank in both" if findings.speedup else "")


def _differences(results: Sequence[Result], planner: Planner) -> Iterator[str]:
    batches = {result.name: batch for result in results if (batch := global_batch(result.outcome))}
    gpus = planner.job.config.run.workers * planner.job.config.train.replicate
    like_job = (batches.get(result.name) for result in results if result.row.batches in (0, gpus))
    usual = next(filter(None, like_job), max(batches.values(), default=0))
    if others := [f"{batch} for {name}" for name, batch in batches.items() if batch != usual]:
        yield f"the global batch is {usual}, but {join_with_and(others)}"
    if planner.flat.untrained:
        yield "an EMA lags most in the rows with few steps, so score the model itself, or shorten the EMA's horizon"
    replicate = planner.job.config.train.replicate
    if merged := [result.name for result in results if result.row.settings.get("train.replicate", 1) > replicate]:
        yield f"each node is one worker for {join_with_and(merged)}"
    if any(planner.traits.batch_key in result.row.shortcut for result in results):
        yield "one or two processes compute the updates of a synchronous baseline, and are timed as its cluster"


def _learning_rates(run: RunConfig) -> dict[str, float]:
    options = {f"loop.{key}": value for key, value in run.loop.options().items()} if run.loop else {}
    options["optimizer.lr"] = getattr(run.optimizer, "lr", None)
    return {key: value for key, value in options.items() if key.endswith(_RATE_KEYS) and isinstance(value, int | float)}


def _next_steps(findings: Findings, results: Sequence[Result]) -> Iterator[str]:
    """Yield the options that would make the comparison more reliable."""
    run = findings.planner.job.config
    missing = {"one seed": "--seeds 3"} if len(results[0].outcome.runs) == 1 else {}
    if not findings.has_tuned_rate:
        grids = (f"{key}={lr / 2:g},{lr:g},{2 * lr:g}" for key, lr in _learning_rates(run).items())
        missing["learning rate not tuned"] = f"--tune {next(grids, 'KEY=a,b,c')}"
        if run.loop and not takes_held_out(run.loop.path):
            missing["learning rate not tuned"] += " (which needs the argument held_out)"
    if missing:
        yield f"{', '.join(missing).capitalize()}: add {' '.join(missing.values())}"
    if edges := [result.name for result in results if result.outcome.runs[0].tuning.edges]:
        yield f"The best value is at the edge of the grid for {join_with_and(edges)}: end the list of --tune with ,..."


def _how_to_train(findings: Findings, settings: Settings, job_file: Path) -> Iterator[str]:
    winner, path = findings.winner, shlex.quote(str(job_file))
    if findings.tuned and (findings.real.is_shrunken or findings.is_stand_in):
        yield (
            f"{winner.name} was compared with {as_overrides(findings.tuned)}. The real job keeps its own,"
            " because the best values depend on the model's size and the duration."
        )
    if not findings.is_valid:
        return
    run = findings.planner.job.config
    gpus, batches = run.run.workers * run.train.replicate, winner.row.batches
    if findings.real.job.config.train.steps and batches not in (0, gpus):
        change = f"multiply train.steps by {gpus / batches:.3g}"
        if batches > gpus:
            change = f"divide train.steps by {batches / gpus:.3g}"
        yield f"The winner's global batch differs from the job's, so {change} to draw as many samples."
    if winner.row.accumulation > 1 and run.loop and not findings.planner.traits.can_accumulate:
        yield "The winner accumulates gradients, so put the loop's backward pass into worker.micro_batches()."
    if findings.is_stand_in:
        untuned = {key: value for key, value in settings.items() if key not in findings.tuned}
        if "data.batch_size" in untuned:  # the real job has its own
            factor = untuned.pop("data.batch_size") // findings.real.job.config.data.batch_size
            yield f"Multiply the real job's data.batch_size by {factor}, so that each GPU keeps its batch."
        yield f"This job stands in for a larger one, to which you add: {as_overrides(untuned)}"
    elif winner.row.method.startswith((ONE_GPU, NO_COMMUNICATION)):
        yield f"To train it: gosgd train {path}"
    else:
        yield f"To train it: gosgd launch slurm {path}"
