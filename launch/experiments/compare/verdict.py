"""Words the answer of a comparison, with everything that qualifies it."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from gosgd.configs.loader import dump_value, flatten
from gosgd.configs.user_components import import_callable, signature
from gosgd.launch.experiments.compare.probe import JobProbe, global_batch
from gosgd.launch.experiments.compare.results import Result, speedup_range
from gosgd.launch.experiments.compare.rows import DDP, DDP_BF16, NO_COMMUNICATION, ONE_WORKER
from gosgd.launch.experiments.explain.cluster_view import format_number
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.notes import GRID_EDGE_MARK, optimizer_notes
from gosgd.launch.experiments.report.simulated_cluster import describe_cluster
from gosgd.launch.output import metric_format, number, table
from gosgd.trainers.data.summary_line import join_with_and
from gosgd.utils.byte_sizes import size
from gosgd.utils.durations import format_duration

_AS_MANY_STEPS = 0.9
_OTHER_SCHEDULE = 0.3
"""Schedules differ if their learning rates, as fractions of the highest, are this far apart."""
_MIN_RATES = 7


def format_rows(results: Sequence[Result]) -> str:
    rows = [["", "exchange", "steps", "simulated s", results[0].metric.name, ""]]
    for result in results:
        if result.outcome.runs:
            tuning = result.outcome.runs[0].tuning
            tuned = (f"{key}={value}{GRID_EDGE_MARK * (key in tuning.edges)}" for key, value in tuning.values.items())
            exchange = " ".join(
                f"{value}"
                if key.endswith(("method", "name", "compress"))
                else f"{key.rpartition('.')[2]}={dump_value(value)}"
                for key, value in flatten(result.row.settings["exchange"]).items()
            )
            numbers = f"{result.row.steps:,}", format_number(result.seconds or 0), _score(result)
            rows.append([result.name, exchange, *numbers, " ".join(tuned)])
    return table(rows, left=2)


def _score(result: Result) -> str:
    form = metric_format(result.metric.name)
    return number(result.score, form) + ("" if result.deviation is None else f" ± {number(result.deviation, form)}")


def verdict_lines(
    probe: JobProbe,
    results: Sequence[Result],
    longer: Sequence[Result],
    winner: Result,
    tied: Sequence[Result],
    job_file: Path,
) -> Iterator[str]:
    """Yield the cluster, the answer, what qualifies it, and the command that trains the winner."""
    planner, trained = probe.planner, [result for result in results if result.score is not None]
    run, cluster = planner.job.config, planner.cluster
    described = describe_cluster(flatten(run.model_dump(mode="json")))
    yield f"{run.run.workers} workers, {described}; {format_duration(planner.budget_s)} for each method"
    baselines = [result for result in (*trained, *longer) if result.row.is_baseline]
    yield _answer(winner, tied, baselines)
    if controls := [result.name for result in (winner, *tied) if result.row.is_control]:
        verb = "wins" if winner.row.is_control and len(controls) > len(tied) else "ties"
        yield (
            f"A control {verb} ({join_with_and(controls)}): the task is too easy or too short, or the link too slow, to"
            " show a benefit of training together."
        )
    exact = [result for result in baselines if result.row.method in (DDP, DDP_BF16) and result.cost > winner.cost]
    if not winner.row.is_baseline and any(one.row.steps >= _AS_MANY_STEPS * winner.row.steps for one in exact):
        yield "DDP is behind even after as many steps, so the optimizer or its learning rate contributes to this lead."
    for result in (*results, *longer):
        if result.score is None:
            yield f"{result.name} {result.outcome.problem or 'has no finite score'}"
    groups = group_runs([one for result in trained for one in result.outcome.runs])
    for note in (*_schedule_notes([*trained, *longer]), *optimizer_notes(groups), *_differences(trained), *probe.notes):
        yield f"{note[0].upper()}{note[1:]}."
    own_size = size(planner.flat.vector.nbytes)
    timed = f"Transfers are timed for the trained model's {own_size}; if it stands for a larger one, add --model-size."
    if planner.simulate.model_bytes:
        timed = f"The trained model has {own_size}, and is timed as {size(planner.simulate.model_bytes)}."
        timed += " best.yaml has the same model and steps."
    yield f"{timed} Compression, start-up and the final average take no simulated time."
    for row in (result.row for result in trained if result.row.note):
        wider = ", although a wider model needs a smaller share" if planner.simulate.model_bytes else ""
        share = row.note.replace(", which the means include", f", which cost it {format_duration(row.warmup_s)}")
        yield f"{share}{wider}."
    yield from _next_steps(probe, trained)
    path = shlex.quote(str(job_file))
    if winner.row.method in (ONE_WORKER, NO_COMMUNICATION):
        yield f"To train it: gosgd train {path}"
    else:
        yield f"To train it: gosgd launch slurm {path} --nodes {cluster.hosts} --gpus-per-node {cluster.gpus}"


def _answer(winner: Result, tied: Sequence[Result], baselines: Sequence[Result]) -> str:
    name = winner.metric.name
    score = f"{'an' if name[0] in 'aeiou' else 'a'} {name} of {_score(winner)}"
    text = f"{winner.name} is best, with {score}."
    if tied:
        others = join_with_and([f"{result.name} ({_score(result)})" for result in tied])
        text = f"{winner.name}, with {score}, ties with {others} within the noise."
    if winner.row.is_baseline:
        return f"{text} No other method clearly beats DDP here, so use {winner.name}."
    if not baselines:
        return f"{text} No DDP row has a result, so there is no speed-up."
    low, high, first = speedup_range(winner, baselines)
    if first is None:
        is_exhausted = any(one.score is not None and one.row.steps == one.row.max_steps for one in baselines)
        limit = "in twice the job's steps" if is_exhausted else "in the runs that have a result"
        return f"{text} No baseline gets there {limit}, so DDP needs {format_range(low, high)} times as long."
    text += f" The best baseline, {first.row.method}, needs {format_range(low, high)} times as long for that."
    return text if _round_down(low) > 1 else f"{text} So a speed-up is not established."


def format_range(low: float, high: float | None) -> str:
    """Round the bounds of a speed-up outwards, so that they still hold."""
    if high is None:
        return f"over {_round_down(low)}"
    return f"{_round_down(low)} to {-_round_down(-high)}"


def _round_down(factor: float) -> float:
    return math.floor(10 * factor + 1e-9) / 10


def _differences(results: Sequence[Result]) -> Iterator[str]:
    batches = {result.name: batch for result in results if (batch := global_batch(result.outcome))}
    usual = batches.get(DDP) or max(batches.values(), default=0)
    if others := [f"{batch} for {name}" for name, batch in batches.items() if batch != usual]:
        yield f"the global batch is {usual}, but {join_with_and(others)}"
    if merged := [result.name for result in results if "train.replicate" in result.row.settings]:
        yield f"each node is one worker for {join_with_and(merged)}"
    if results[0].metric.is_monitored and not results[0].outcome.runs[0].tuning.values:
        yield "without --tune, each row's best checkpoint is selected on the data that scores it"


def _schedule_notes(results: Sequence[Result]) -> Iterator[str]:
    for progress, when in ((1.0, "at the end"), (0.5, "halfway")):
        shares = {}
        for result in results:
            lines = result.outcome.runs[0].workers[0] if result.outcome.runs else []
            rates = {line["job_step"]: line["learning_rate"] for line in lines if line.get("learning_rate")}
            if len(rates) >= _MIN_RATES:
                # A line has the rate of the step that it follows, which matters in a row of few steps.
                _, step = min((abs(step - 1 - progress * result.row.steps), step) for step in rates)
                shares[result.name] = rates[step] / max(rates.values())
        if shares and max(shares.values()) - min(shares.values()) > _OTHER_SCHEDULE:
            high, low = max(shares, key=shares.__getitem__), min(shares, key=shares.__getitem__)
            yield (
                f"the schedule does not follow total_steps: {when}, the learning rate is {shares[high]:.0%} of its peak"
                f" for {high} and {shares[low]:.0%} for {low} (derive it from worker.total_steps)"
            )
            return


def _next_steps(probe: JobProbe, results: Sequence[Result]) -> Iterator[str]:
    """Yield the options that would make the comparison more reliable."""
    run, first = probe.planner.job.config, results[0].outcome.runs
    missing = {"one seed": "--seeds 3"} if len(first) == 1 else {}
    if not first[0].tuning.values:
        options = {f"loop.{key}": value for key, value in run.loop.options().items()} if run.loop else {}
        options["optimizer.lr"] = getattr(run.optimizer, "lr", None)
        rates = [
            (key, lr)
            for key, lr in options.items()
            if key.endswith((".lr", ".max_lr", ".learning_rate")) and isinstance(lr, float)
        ]
        grids = (f"{key}={lr / 2:g},{lr:g},{2 * lr:g}" for key, lr in rates)
        missing["learning rate not tuned"] = f"--tune {next(grids, 'KEY=a,b,c')}"
        if run.loop and "held_out" not in signature(import_callable("loop", run.loop.path)).parameters:
            missing["learning rate not tuned"] += ' (first give the loop an argument held_out: "validation" or "test")'
    if missing:
        yield f"{', '.join(missing).capitalize()}: add {' '.join(missing.values())}"
    if edges := [result.name for result in results if result.outcome.runs[0].tuning.edges]:
        yield f"The best value is at the edge of the grid for {join_with_and(edges)}: end the list of --tune with ,..."
