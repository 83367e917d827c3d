"""Builds result tables, per run and averaged over seeds, for the HTML page, the terminal and CSV files."""

import csv
import io
import math
import re
import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from gosgd.launch.csv_output import escape_formula
from gosgd.launch.experiments.report.curves import cost_to_target, lines_by_step, sent_bytes_at
from gosgd.launch.experiments.report.groups import SeedGroup, differing_keys, evaluation_split, format_value
from gosgd.launch.experiments.report.local_models import LOCAL_PREFIX
from gosgd.launch.experiments.report.notes import GRID_EDGE_MARK, notes
from gosgd.launch.experiments.report.run_reader import FINISHED, SENT_BYTES_KEY, SIMULATED_TIME_KEY, RunData
from gosgd.launch.output import metric_format, number, table
from gosgd.launch.output import printable as printable
from gosgd.trainers.data.summary_line import name_list
from gosgd.utils.byte_sizes import size


class Column(NamedTuple):
    """A table column. A title such as `best model: step` puts `step` under the multi-column heading `best model`."""

    key: str
    title: str
    show: Callable[[float], str]


class Statistic(NamedTuple):
    """Mean and sample standard deviation over runs. `std` is None with fewer than two runs."""

    mean: float | None
    std: float | None
    runs: int  # number of runs that were averaged


def _format_simulated_seconds(seconds: float) -> str:
    return format(seconds, "#.3g" if 0 < seconds < 1 else ",.2f")


def _format_rate(rate: float) -> str:
    return format(rate, ",.0f" if rate >= 100 else ".3g")


CONSENSUS_MODEL, LOCAL_MODELS = "consensus model", "local models"
_JOB_SIZE_COLUMNS = [Column("workers", "workers", "{:,.0f}".format), Column("steps", "steps/worker", "{:,.0f}".format)]
_ERROR_COLUMN = Column("consensus_error", "consensus error", "{:.3g}".format)
_SECONDS_COLUMN = Column("seconds_of_all_jobs", "seconds", "{:,.1f}".format)
_BYTES_COLUMN = Column(SENT_BYTES_KEY, "sent/worker", size)
_THROUGHPUT_COLUMN = Column("samples_per_second", "samples/s", _format_rate)
_SIMULATED_THROUGHPUT_COLUMN = Column("samples_per_simulated_second", "samples per simulated second", _format_rate)
_WALL_CLOCK_KEYS = _SECONDS_COLUMN.key, _THROUGHPUT_COLUMN.key
"""Only the CSV files have these for a simulated run, because they describe the machine that simulates it."""
_SIMULATED_TIME_COLUMN = Column(SIMULATED_TIME_KEY, "simulated seconds", _format_simulated_seconds)
_TIME_TO_TARGET_COLUMNS = {
    False: Column("seconds_to_target", "to target: wall-clock seconds", "{:,.1f}".format),
    True: Column("simulated_seconds_to_target", "to target: simulated seconds", _format_simulated_seconds),
}
"""Columns for the time needed to reach `--target`: wall-clock time (key False) and simulated time (key True)."""
_BYTES_TO_TARGET_COLUMN = Column("bytes_to_target", "to target: sent/worker", size)
_CLEARLY_LONGER = 1.2
"""The conclusion mentions the time if the best run took this many times as long as another."""
_NOT_REACHED = "not reached"
_LOST_MASS_COLUMN = Column("mass_lost", "mass lost", "{:.4g}".format)
_BEST_STEP_COLUMN = Column("best_step", "best model: step", "{:,.0f}".format)


def run_results(run: RunData) -> dict[str, Any]:
    """Return all results of a run by column key, including its final metrics, training time and bytes sent."""
    never_resumed = run.summary and not run.summary.get("job")
    seconds = run.summary.get("seconds") if never_resumed else run.elapsed
    return (
        run.summary
        | {_SECONDS_COLUMN.key: seconds, _BYTES_COLUMN.key: run.sent_bytes}
        | _estimate_mark([run])
        | _best_model_results(run)
        | {f"{'best_' if run.best else ''}test_{name}": value for name, value in run.test_metrics.items()}
        | _target_results(run)
        | _throughput_results(run)
        | {f"training_{name}": value for name, value in run.training_figures.items() if run.summary and not run.figures}
    )


def _throughput_results(run: RunData) -> dict[str, float | None]:
    if not run.summary.get(_THROUGHPUT_COLUMN.key):  # earlier releases wrote 0 if it was unknown
        return {_THROUGHPUT_COLUMN.key: None}
    if not (seconds := run.summary.get(SIMULATED_TIME_KEY)):
        return {}
    samples = run.summary["steps_total"] * run.environment["samples_per_step"]
    return {_SIMULATED_THROUGHPUT_COLUMN.key: samples / seconds}


def _estimate_mark(runs: Sequence[RunData]) -> dict[str, bool]:
    return {"bytes_are_estimated": True} if any(run.has_estimated_bytes for run in runs) else {}


def _best_model_results(run: RunData) -> dict[str, Any]:
    if not run.best:
        return {}
    metrics = run.best["metrics"]
    return {f"best_{name}": value for name, value in metrics.items()} | {_BEST_STEP_COLUMN.key: run.best["step"]}


def _target_results(run: RunData) -> dict[str, float | str | None]:
    if run.target is None or not any(run.target.key in line for line in run.all_evaluations):
        return {}
    seconds, sent_bytes = cost_to_target(run) or (_NOT_REACHED, _NOT_REACHED)
    return {_TIME_TO_TARGET_COLUMNS[run.is_simulated].key: seconds, _BYTES_TO_TARGET_COLUMN.key: sent_bytes}


def metric_values(group: SeedGroup, key: str) -> list[float]:
    """Return the metric `key` of each finished run in `group`, skipping missing and non-finite values."""
    return list(_values_by_run(group.finished, key).values())


def _values_by_run(runs: Sequence[RunData], key: str) -> dict[str, float]:
    results = {run.name: run_results(run).get(key) for run in runs}
    return {name: value for name, value in results.items() if isinstance(value, int | float) and math.isfinite(value)}


def statistic(group: SeedGroup, key: str) -> Statistic:
    """Return the mean, standard deviation and count of the metric `key` over the finished runs in `group`."""
    run_values = metric_values(group, key)
    mean = statistics.fmean(run_values) if run_values else None
    return Statistic(mean, statistics.stdev(run_values) if len(run_values) > 1 else None, len(run_values))


def metric_names(groups: Sequence[SeedGroup], most: int | None = None) -> list[str]:
    """Return the names of up to `most` evaluation metrics to show, plus the metric that `--target` refers to."""
    all_names = dict.fromkeys(name for group in groups for run in group.runs for name in run.figures)
    names = [
        name
        for name in all_names
        if not (name.startswith(LOCAL_PREFIX) and name.removeprefix(LOCAL_PREFIX) in all_names)
    ]
    target = groups[0].runs[0].target
    return [name for name in names if name in names[:most] or (target and target.metric in (name, LOCAL_PREFIX + name))]


def training_metric_names(groups: Sequence[SeedGroup]) -> list[str]:
    return list(dict.fromkeys(name for group in groups for run in group.runs for name in run.training_figures))


def task_columns(groups: Sequence[SeedGroup], most: int | None = None) -> list[Column]:
    """Return table columns for the evaluation metrics of the averaged model and, if logged, the per-worker models."""
    all_names = {name for group in groups for run in group.runs for name in run.figures}
    if not all_names:  # a loop or a script that does not evaluate
        names = training_metric_names(groups)[:most]
        return [_metric_column("training_", name, LOCAL_MODELS, "last training") for name in names]
    all_names |= {f"test_{name}" for group in groups for run in group.runs if not run.best for name in run.test_metrics}
    split = evaluation_split(groups)
    kinds = ("", CONSENSUS_MODEL, split), ("test_", CONSENSUS_MODEL, "test"), (LOCAL_PREFIX, LOCAL_MODELS, split)
    return [
        _metric_column(prefix, name, model, data)
        for prefix, model, data in kinds
        for name in metric_names(groups, most)
        if prefix + name in all_names
    ]


def _metric_column(prefix: str, name: str, model: str, split: str) -> Column:
    return Column(
        prefix + name,
        f"{model}: {split} {printable(name).replace('_', ' ')}",
        partial(number, form=metric_format(name)),
    )


def _best_model_columns(groups: Sequence[SeedGroup], only_monitored: bool = False) -> list[Column]:
    """Return the table columns for each run's best checkpoint, as selected by `train.monitor`."""
    best_models = [run.best for group in groups for run in group.runs if run.best]
    names = dict.fromkeys(
        name for best in best_models for name in ([best["metric"]] if only_monitored else best["metrics"])
    )
    columns = [_metric_column("best_", name, "best model", evaluation_split(groups)) for name in names]
    for name in dict.fromkeys([*metric_names(groups, 2), *names]):
        if any(metric_values(group, f"best_test_{name}") for group in groups):
            columns.append(_metric_column("best_test_", name, "best model", "test"))
    return [*columns, _BEST_STEP_COLUMN] if best_models else []


def _model_columns(groups: Sequence[SeedGroup]) -> list[Column]:
    return [*task_columns(groups), *_best_model_columns(groups)]


def _time_columns(groups: Sequence[SeedGroup]) -> list[Column]:
    if any(group.is_simulated for group in groups):
        return [_SIMULATED_TIME_COLUMN, _SECONDS_COLUMN._replace(title="wall-clock seconds")]
    return [_SECONDS_COLUMN]


def _target_columns(groups: Sequence[SeedGroup]) -> list[Column]:
    if groups[0].runs[0].target is None:
        return []
    return [*dict.fromkeys(_TIME_TO_TARGET_COLUMNS[group.is_simulated] for group in groups), _BYTES_TO_TARGET_COLUMN]


# ---- Human-readable tables


def group_rows(groups: Sequence[SeedGroup]) -> list[list[str]]:
    """Return a header row and one row per configuration, with its settings, run count and mean results over seeds."""
    columns = [*_model_columns(groups), *_target_columns(groups), _ERROR_COLUMN, *_time_columns(groups), _BYTES_COLUMN]
    tuned_keys = _tuned_keys(groups)
    keys = [key for key in groups[0].settings if key not in tuned_keys]
    rows = [[*keys, *(f"tuned: {key}" for key in tuned_keys), "runs", *(column.title for column in columns)]]
    for group in groups:
        settings = ["-" if group.settings[key] is None else format_value(group.settings[key]) for key in keys]
        settings += [_tuned_cell(group, key) for key in tuned_keys]
        rows.append([*settings, _format_run_count(group), *(_format_mean_std(group, column) for column in columns)])
    return _without_empty_columns(rows)


def overview_rows(groups: Sequence[SeedGroup]) -> list[list[str]]:
    """Return the page's first table: a header row, and the quality, time and bytes of each configuration."""
    quality_columns = [*task_columns(groups, 2), *_best_model_columns(groups, only_monitored=True)]
    columns = [*quality_columns, *_target_columns(groups), *_time_columns(groups), _BYTES_COLUMN]
    if (planned := groups[0].runs[0].planned) and planned.verdict:  # its rows differ in their steps, not their time
        columns.insert(0, _JOB_SIZE_COLUMNS[1])
    rows = [["", "runs", *(column.title.removeprefix(f"{CONSENSUS_MODEL}: ") for column in columns)]]
    for group in groups:
        rows.append([_row_label(group), _format_run_count(group), *(_format_mean_std(group, col) for col in columns)])
    return _without_empty_columns(rows)


def _without_empty_columns(rows: list[list[str]]) -> list[list[str]]:
    columns = [column for column in zip(*rows, strict=True) if set(column[1:]) != {"-"}]
    return [list(row) for row in zip(*columns, strict=True)]


def _row_label(group: SeedGroup) -> str:
    # The final metrics cover all workers, but a target or a best model comes from an earlier evaluation.
    is_partial = any(run.partial_evaluations and (run.target or run.best) for run in group.runs)
    return printable(group.label) + (" (evaluations lack workers)" if is_partial else "")


def summary_rows(groups: Sequence[SeedGroup], metrics: int = 2) -> list[list[str]]:
    """Return a compact results table: two header rows, then one row per configuration, averaged over its seeds."""
    time_columns = [_SIMULATED_TIME_COLUMN] if any(group.is_simulated for group in groups) else []
    byte_columns = [_BYTES_COLUMN] if any(run.sent_bytes for group in groups for run in group.runs) else []
    best_columns = _best_model_columns(groups, only_monitored=True)
    columns = [*task_columns(groups, metrics), *best_columns, *time_columns, *(_target_columns(groups) or byte_columns)]
    tuned_keys = _tuned_keys(groups)
    leaf_names = [key.rpartition(".")[2] for key in tuned_keys]
    names = leaf_names if len(set(leaf_names)) == len(tuned_keys) else tuned_keys
    titles = ["mean ± deviation", "runs", *(f"tuned: {name}" for name in names), *(column.title for column in columns)]
    headings, _, subtitles = zip(*(title.rpartition(": ") for title in titles), strict=True)
    rows = [list(headings), list(subtitles)]
    for group in groups:
        cells = [*(_tuned_cell(group, key) for key in tuned_keys), *(_format_mean_std(group, col) for col in columns)]
        rows.append([_row_label(group), _format_run_count(group), *cells])
    return rows


def terminal_table(groups: Sequence[SeedGroup]) -> str:
    """Format the results table and its footnotes, and name the configurations with the best accuracy and loss."""
    return "\n".join([table(summary_rows(groups)), *map(printable, [*notes(groups), *describe_winners(groups)])])


def _tuned_keys(groups: Sequence[SeedGroup]) -> list[str]:
    return list(dict.fromkeys(key for group in groups for key in group.runs[0].tuning.values))


def _tuned_cell(group: SeedGroup, key: str) -> str:
    run = group.runs[0]
    if key in run.tuning.values:
        return format_value(run.tuning.values[key]) + (GRID_EDGE_MARK if key in run.tuning.edges else "")
    return "-" if run.config.get(key) is None else f"{format_value(run.config[key])} (fixed)"


def describe_winners(groups: Sequence[SeedGroup]) -> Iterator[str]:
    """Yield a line that names the configuration with the highest mean accuracy, and another for the lowest loss."""
    if len({group.runs[0].split for group in groups}) > 1:
        return
    # Tuned runs train on all data and are scored on the test set, so their trials have to rank them.
    by_trials = len(groups) > 1 and evaluation_split(groups) == "test" and bool(_tuned_keys(groups))
    if by_trials and (unranked := [group.label for group in groups if not _trial_scores(group)]):
        yield f"no winner is named, because {name_list(unranked)} has no trial on validation data; give it a tune grid"
        return
    mean_of, split = (_trial_mean, "validation") if by_trials else (_preferred_model_mean, evaluation_split(groups))
    for word, name, pick_best in (("highest", "accuracy", max), ("lowest", "loss", min)):
        # Compare best checkpoints where available, because the final model of such a run has usually overfitted.
        winners = []
        for models in [{"best_": "best model", "": CONSENSUS_MODEL}, {LOCAL_PREFIX: LOCAL_MODELS}]:
            if means := [mean for group in groups if (mean := mean_of(group, name, models))]:
                winners.append(_describe_best(means, pick_best, len({group.is_simulated for group in groups}) == 1))
        if winners:
            yield f"{word} mean {split} {name}: {', '.join(winners)}"


def _describe_best(means: Sequence[tuple[float, str, float]], pick_best: Callable[..., Any], one_clock: bool) -> str:
    """Name the best of several (mean, text, seconds), and then the best of those that took clearly less time."""
    best_mean = pick_best(mean for mean, _, _ in means)
    tied = {text: seconds for mean, text, seconds in means if math.isclose(mean, best_mean)}
    text, best_s = " ties with ".join(tied), min(tied.values())
    if one_clock and (faster := [entry for entry in means if 0 < entry[2] * _CLEARLY_LONGER < best_s]):
        _, other, other_s = pick_best(faster, key=lambda entry: entry[0])
        text += f", but it took {best_s / other_s:,.1f} times as long as {other}"
    return text


def _preferred_model_mean(group: SeedGroup, name: str, models: dict[str, str]) -> tuple[float, str, float] | None:
    """Return the mean of the metric `name` over seeds, a display text and the seconds; None if no run has it.

    Args:
        models: maps a metric prefix to a label, as in `{"best_": "best model"}`. The first prefix with data is used.
    """
    for prefix, model in models.items():
        mean, _, num_runs = statistic(group, prefix + name)
        if mean is not None:
            count_note = f", {num_runs} of {len(group.runs)} runs" if num_runs < len(group.runs) else ""
            seconds = statistic(group, SIMULATED_TIME_KEY if group.is_simulated else _SECONDS_COLUMN.key).mean
            test_mean = statistic(group, f"{prefix}test_{name}").mean  # which is reported, but decides nothing
            test_note = "" if test_mean is None else f"; {number(test_mean, metric_format(name))} on test data"
            text = f"{group.label} ({number(mean, metric_format(name))}, {model}{count_note}{test_note})"
            return mean, text, seconds or 0.0
    return None


def _trial_scores(group: SeedGroup) -> dict[str, float]:
    return planned.trial_scores if (planned := group.runs[0].planned) else {}


def _trial_mean(group: SeedGroup, name: str, models: dict[str, str]) -> tuple[float, str, float] | None:
    """Return `_preferred_model_mean` for a tuned group, with the score of its trials in place of its test score."""
    for prefix, model in models.items():
        mean, test_mean = _trial_scores(group).get(prefix + name), statistic(group, prefix + name).mean
        if mean is not None and test_mean is not None:
            seconds = statistic(group, SIMULATED_TIME_KEY if group.is_simulated else _SECONDS_COLUMN.key).mean
            score, test_score = (number(one, metric_format(name)) for one in (mean, test_mean))
            return mean, f"{group.label} ({score} in its trials, {model}; {test_score} on test data)", seconds or 0.0
    return None


def run_rows(groups: Sequence[SeedGroup]) -> list[list[str]]:
    throughput_columns = [_THROUGHPUT_COLUMN, _SIMULATED_THROUGHPUT_COLUMN]
    cost_columns = [*_target_columns(groups), *throughput_columns, *_time_columns(groups), _BYTES_COLUMN]
    columns = [*_JOB_SIZE_COLUMNS, *_model_columns(groups), *cost_columns, _ERROR_COLUMN, _LOST_MASS_COLUMN]
    rows = [["run", "method", *(column.title for column in columns), "failures"]]
    for run in (run for group in groups for run in group.runs):
        fields = _latest_metrics(run) | run_results(run) | dict.fromkeys(_WALL_CLOCK_KEYS if run.is_simulated else ())
        state = "stopped early" if run.state == FINISHED and run.summary.get("stopped_early") else run.state
        name = run.name if state == FINISHED else f"{run.name} ({state})"
        if run.split != evaluation_split(groups):
            name += f" ({run.split})"
        cells = [_format_cell(fields.get(column.key), column) for column in columns]
        num_failures = sum(event["event"] == "failure" for event in run.events)
        rows.append([name, run.method, *cells, str(num_failures)])
    return _without_empty_columns(rows)


def _format_cell(value: float | str | None, column: Column) -> str:
    return column.show(value) if isinstance(value, int | float) else value or "-"


def _latest_metrics(run: RunData) -> dict[str, Any]:
    """Return the latest logged values, as a fallback for a run that has no summary yet."""
    last_eval = run.evaluations[-1] if run.evaluations else {}
    return run.figures | {
        "workers": run.environment.get("workers"),
        "steps": max((lines[-1].get("job_step", 0) for lines in run.workers.values()), default=None),
        SIMULATED_TIME_KEY: max(run.seconds(run.worker_lines), default=None) if run.is_simulated else None,
        "consensus_error": last_eval.get("consensus_error"),
        "mass_lost": (last_eval.get("ledger") or {}).get("lost"),
    }


def _describe_excluded_runs(group: SeedGroup) -> str:
    state_counts = Counter(run.state for run in group.runs if run.state != FINISHED)
    return ", ".join(f"{num_runs} {state}" for state, num_runs in state_counts.items())


def _format_run_count(group: SeedGroup) -> str:
    excluded_text = _describe_excluded_runs(group)
    return f"{len(group.finished)} of {len(group.runs)} ({excluded_text})" if excluded_text else str(len(group.runs))


def _format_mean_std(group: SeedGroup, column: Column) -> str:
    mean, std, num_runs = statistic(group, column.key)
    num_not_reached = sum(run_results(run).get(column.key) == _NOT_REACHED for run in group.finished)
    if mean is None or (group.is_simulated and column.key in _WALL_CLOCK_KEYS):
        return _NOT_REACHED if num_not_reached else "-"
    is_constant_traffic = column.show is size and size(std or 0) == size(0)
    text = column.show(mean)
    if std is not None and not is_constant_traffic:
        fixed_point = None if column is _ERROR_COLUMN else re.fullmatch(r"[-\d,]+\.(\d{2,})", text)
        text += f" ± {std:,.{len(fixed_point[1])}f}" if fixed_point else f" ± {column.show(std)}"
    if num_not_reached:
        return f"{text} ({num_not_reached} {_NOT_REACHED})"
    return text if num_runs == len(group.finished) else f"{text} (n = {num_runs})"


# ---- CSV export


def _identifying_cells(runs: Sequence[RunData]) -> Iterator[dict[str, Any]]:
    """Yield the leading CSV columns of each run: its name, its outcome and the settings that vary between runs."""
    swept_keys = dict.fromkeys(key for run in runs if run.planned for key in run.planned.settings)
    keys = [*(swept_keys or differing_keys(runs)), *(key for run in runs for key in run.tuning.values), "seed"]
    has_variants = any(run.variant for run in runs)
    for run in runs:
        fields = run.config | (run.planned.settings if run.planned else {}) | run.tuning.values
        row: dict[str, Any] = {"run": run.name, "state": run.state}
        if has_variants:
            row["variant"] = run.variant
        yield row | {key: fields.get(key) for key in keys} | {"held_out": run.split}


def runs_csv(runs: Sequence[RunData]) -> bytes:
    """Return a CSV file with the state, settings and results of each run."""
    rows = []
    for run, row in zip(runs, _identifying_cells(runs), strict=True):
        rows.append(row | {key: value for key, value in run_results(run).items() if key not in row})
    return _to_csv(rows)


def curves_csv(runs: Sequence[RunData]) -> bytes:
    """Return a CSV file with one row per run and evaluation."""
    rows = []
    for run, cells in zip(runs, _identifying_cells(runs), strict=True):
        time_key = SIMULATED_TIME_KEY if run.is_simulated else "seconds"
        evaluations, local_evals = lines_by_step(run, run.evaluations), lines_by_step(run, run.local.lines)
        estimate_mark = _estimate_mark([run])
        byte_totals = sent_bytes_at(run, list(evaluations.values())).tolist()
        for (step, line), sent_bytes in zip(evaluations.items(), byte_totals, strict=True):
            row = cells | {"step": step, time_key: run.seconds([line])[0]}
            row[_BYTES_COLUMN.key] = None if math.isnan(sent_bytes) else sent_bytes
            for key, value in (line | local_evals.get(step, {})).items():
                if key.startswith(("test_", _ERROR_COLUMN.key)):
                    row.setdefault(key.removeprefix("test_"), value)
            row |= estimate_mark
            if step in local_evals:
                row[f"{time_key}_of_local_models"] = run.seconds([local_evals[step]])[0]
            rows.append(row)
    return _to_csv(rows, first_keys=("run", "variant", "seed", "step"))


def groups_csv(groups: Sequence[SeedGroup]) -> bytes:
    """Return a CSV file with one row per configuration: each metric's mean, std and count over seeds."""
    rows = []
    columns = [
        *_model_columns(groups),
        _ERROR_COLUMN,
        *_time_columns(groups),
        _BYTES_COLUMN,
        _THROUGHPUT_COLUMN,
        *_target_columns(groups),
    ]
    for group in groups:
        row = {
            "group": group.label,
            **group.settings,
            "count": len(group.finished),
            "left_out": _describe_excluded_runs(group),
        }
        run = group.runs[0]
        row["held_out"] = run.split
        if tuned_keys := _tuned_keys(groups):
            row |= {key: run.tuning.values.get(key, run.config.get(key)) for key in tuned_keys}
            row["at_grid_edge"] = " ".join(run.tuning.edges)
        for key, _, _ in columns:
            row[f"{key}_mean"], row[f"{key}_std"], row[f"{key}_count"] = statistic(group, key)
        rows.append(row | _estimate_mark(group.finished))
    return _to_csv(rows)


def _to_csv(rows: Sequence[dict[str, Any]], first_keys: Sequence[str] = ()) -> bytes:
    fullest_row = max([{}, *rows], key=len)  # take the column order from the fullest row, as failed runs lack columns
    keys = dict.fromkeys(key for row in (first_keys, fullest_row, *rows) for key in row)
    buffer = io.StringIO()
    writer = csv.writer(buffer, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(map(_csv_cell, keys))
    writer.writerows([_csv_cell(row.get(key)) for key in keys] for row in rows)
    text = buffer.getvalue()
    # Excel needs a BOM to read UTF-8, but Python's csv reads it into the first column name, so omit it for ASCII.
    return text.encode("ascii" if text.isascii() else "utf-8-sig", errors="backslashreplace")


def _csv_cell(value: Any) -> str | float | None:
    """Convert a value to a CSV cell, escaping text that a spreadsheet would execute as a formula."""
    if value is None or isinstance(value, int | float):
        return value
    return escape_formula(format_value(value))
