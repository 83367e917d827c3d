"""Footnotes for the tables of a report."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import fmean

from gosgd.launch.experiments.report.file_versions import FILE_VERSIONS_KEY, changed_files
from gosgd.launch.experiments.report.groups import SeedGroup, evaluation_split
from gosgd.launch.experiments.report.run_reader import FINISHED, RunData
from gosgd.trainers.data.summary_line import name_list

GRID_EDGE_MARK = "*"
_NOTABLE_LR_CHANGE = 0.05


def notes(groups: Sequence[SeedGroup]) -> Iterator[str]:
    """Yield the footnotes and warnings that are needed to interpret the result tables."""
    runs = [run for group in groups for run in group.runs]
    if (target := runs[0].target) is not None:
        yield f"target: the first evaluation with {target} on {evaluation_split(groups)} data"
        if not any(target.key in line for run in runs for line in run.all_evaluations):
            yield f"no run has evaluated the metric {target.metric}"
        if loops := [run.name for run in runs if run.lacks_evaluate_function]:
            yield f"a target needs worker.attach(..., evaluate=function) in the loop of {name_list(loops)}"
        elif final_eval_only := [
            run.name for run in runs if run.state == FINISHED and not run.config.get("run.eval_every")
        ]:
            yield (
                "these runs were evaluated only at the end; set run.eval_every to measure their time to the target:"
                f" {name_list(final_eval_only)}"
            )
    for check in sorted({check for run in runs for check in run.summary.get("allowed", ())}):
        names = [run.name for run in runs if check in run.summary.get("allowed", ())]
        yield f"warning: run.allow turned off the check {check}: {name_list(names)}"
    if estimated_runs := [run.name for run in runs if run.has_estimated_bytes]:
        yield f"bytes are estimated from the log lines of a script or an earlier release: {name_list(estimated_runs)}"
    if any(run.config.get("simulate.model_size") for run in runs):
        yield "bytes are those of the trained model; simulate.model_size scales only their transfer time"
    if any(run.config.get("simulate.bandwidth") and not run.config.get("simulate.model_size") for run in runs):
        yield "transfers are timed for the trained model; if it stands for a larger one, set simulate.model_size"
    if len({run.method for run in runs}) > 1:
        yield from optimizer_notes(groups)
    yield from _tuning_notes(groups)
    yield from _missing_worker_notes(runs)
    yield from _evaluation_notes(runs)
    if monitors := list(dict.fromkeys(run.best["metric"] for run in runs if run.best)):
        yield f"best model: selected by {' or '.join(monitors)} and saved in best/; other metrics are the last model's"
    if subset_runs := [run.name for run in runs if run.best.get("eval_samples")]:
        yield f"the best model was evaluated on at most run.eval_samples samples: {name_list(subset_runs)}"
    if early_stops := [
        f"{run.name} at step {run.summary['steps']:,}" for run in runs if run.summary.get("stopped_early")
    ]:
        yield f"stopped early: {name_list(early_stops)}"
    if changed_paths := list(changed_files(runs)):
        grouped_by_version = any(FILE_VERSIONS_KEY in run.config for run in runs)
        hint = "they are not averaged unless you give" if grouped_by_version else "they are averaged because of"
        yield f"warning: the runs used different versions of {name_list(changed_paths)}; {hint} --ignore-changed-files"
    if irreproducible_runs := [run.name for run in runs if run.is_simulated and run.summary.get("deviations")]:
        yield f"may not be reproducible, because of a failure or a resume: {name_list(irreproducible_runs)}"


def optimizer_notes(groups: Sequence[SeedGroup]) -> Iterator[str]:
    """Name the methods that also change the optimizer, which may explain a lead over the others."""
    labels = defaultdict(list)
    for group in groups:
        stats = [line["exchange"] for run in group.runs for line in run.worker_lines if "exchange" in line]
        factors = [one["lr_factor"] for one in stats if one.get("lr_factor")]
        momenta = [group.runs[0].config.get("exchange.outer_momentum"), *(one.get("outer_momentum") for one in stats)]
        if any(one.get("orthogonalizes") for one in stats):
            labels["orthogonalizes its updates, as Muon does"].append(group.label)
        elif any(momentum not in (None, 0, "auto") for momentum in momenta):
            labels["adds outer momentum"].append(group.label)
        elif factors and abs(fmean(factors) - 1) > _NOTABLE_LR_CHANGE:
            labels[f"multiplies the learning rate by {fmean(factors):.1f} to compensate for delays"].append(group.label)
    for change, names in labels.items():
        yield f"the optimizer differs: {name_list(names)} {change}"


def _tuning_notes(groups: Sequence[SeedGroup]) -> Iterator[str]:
    labels = defaultdict(list)
    for group in groups:
        if criterion := group.runs[0].tuning.criterion:
            labels[criterion].append(group.label)
    for criterion, names in labels.items():
        yield f"tuned on validation data by {criterion}" + (f": {', '.join(names)}" if len(labels) > 1 else "")
    if any(group.runs[0].tuning.edges for group in groups):
        yield f"{GRID_EDGE_MARK} at the edge of the grid; a value beyond it may be better"
    if planned_run := groups[0].runs[0].planned:
        yield from planned_run.notes


def _missing_worker_notes(runs: Sequence[RunData]) -> Iterator[str]:
    for key, description in (("eval_local", "local models"), ("pooled_sets", "held-out data")):
        if incomplete_runs := [run.name for run in runs if (run.summary.get(key) or {}).get("missing")]:
            yield f"warning: the final results lack the {description} of some workers: {name_list(incomplete_runs)}"
    for run in runs:
        if run.missing_files:
            yield f"{run.name}: {run.missing_files}"
        if ranks := run.summary.get("missing_workers"):
            yield f"warning: the final model of {run.name} lacks the last weights of workers {ranks}"
        if ranks := run.summary.get("repaired_workers"):
            yield f"the final model of {run.name} has the weights of workers {ranks} from their checkpoints"
    if skip_counts := [f"{run.local.num_incomplete} in {run.name}" for run in runs if run.local.num_incomplete]:
        yield f"local models: curves and targets skip the evaluations that lack a worker: {name_list(skip_counts)}"


def _evaluation_notes(runs: Sequence[RunData]) -> Iterator[str]:
    if counts := [f"{count} in {run.name}" for run in runs if (count := _count_missing_evaluations(run))]:
        yield (
            "evaluations are missing, for example because a worker was stalled, so a target may have been reached"
            f" earlier than shown: {name_list(counts)}"
        )
    if counts := [f"{len(run.partial_evaluations)} in {run.name}" for run in runs if run.partial_evaluations]:
        yield f"warning: curves and targets include evaluations that average only some workers: {name_list(counts)}"
    if estimated_runs := [run.name for run in runs if run.has_estimated_error]:
        yield f"the consensus error is estimated from a sample of the weights: {name_list(estimated_runs)}"
    if counts := [f"{count} in {run.name}" for run in runs if (count := _count_partial_evaluations(run))]:
        yield f"evaluations that lack the weights of some workers have no consensus error: {name_list(counts)}"


def _count_missing_evaluations(run: RunData) -> int:
    eval_every = run.config.get("run.eval_every")
    steps = [line["step"] for line in run.evaluations if "weights_step" in line]
    if not eval_every or not steps:
        return 0
    last_step = min(max(steps), run.environment.get("steps", max(steps)))
    return len(set(range(eval_every, last_step, eval_every)) - {line["step"] for line in run.evaluations})


def _count_partial_evaluations(run: RunData) -> int:
    workers = run.environment.get("workers", 0)
    return sum(line.get("workers", workers) < workers and line["consensus_error"] is None for line in run.evaluations)
