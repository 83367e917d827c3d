"""The results of runs and of their groups, as rows for the page and the terminal, and as CSV."""

from __future__ import annotations

import csv
import io
import math
import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from gosgd.launch.csv_output import spreadsheet_text
from gosgd.launch.output import figure_format, table
from gosgd.launch.report.curves import cost_to_target, lines_by_step, sent_until
from gosgd.launch.report.groups import SeedGroup, as_text, differing_keys, split_of
from gosgd.launch.report.local_models import LOCAL
from gosgd.launch.report.notes import EDGE_MARK, notes
from gosgd.launch.report.run_reader import FINISHED, SIMULATED, RunData
from gosgd.utils.byte_sizes import size


class Column(NamedTuple):
    """An entry of `results`, with its title and its format. Columns share the part of a title before a colon."""

    key: str
    title: str
    show: Callable[[float], str]


class Statistic(NamedTuple):
    """Mean and sample standard deviation of `runs` values. A single value has no deviation."""

    mean: float | None
    std: float | None
    runs: int


CONSENSUS_MODEL, LOCAL_MODELS = "consensus model", "local models"
_SIZE = [Column("workers", "workers", "{:,.0f}".format), Column("steps", "steps/worker", "{:,.0f}".format)]
_ERROR = Column("consensus_error", "consensus error", "{:.3g}".format)
_SECONDS = Column("seconds_of_all_jobs", "seconds", "{:,.1f}".format)
_BYTES = Column("sent_bytes_per_worker", "sent/worker", size)
_SPEED = Column("samples_per_second", "samples/s", lambda rate: f"{rate:,.0f}" if rate else "-")
_SIMULATED = Column(SIMULATED, "simulated seconds", "{:,.2f}".format)
_TIME_TO_TARGET = {
    False: Column("seconds_to_target", "to target: wall-clock seconds", "{:,.1f}".format),
    True: Column("simulated_seconds_to_target", "to target: simulated seconds", "{:,.2f}".format),
}
"""By whether time is simulated, because the two must never share a column."""
_BYTES_TO_TARGET = Column("bytes_to_target", "to target: sent/worker", size)
_NOT_REACHED = "not reached"
_LOST = Column("mass_lost", "mass lost", "{:.4g}".format)
_BEST_STEP = Column("best_step", "best model: step", "{:,.0f}".format)


def results(run: RunData) -> dict[str, Any]:
    """Return the summary of a run, with its time and traffic. A summary has only the seconds of the last job."""
    is_one_job = run.summary and not run.summary.get("job")
    seconds = run.summary.get("seconds") if is_one_job else run.elapsed
    return run.summary | {_SECONDS.key: seconds, _BYTES.key: run.sent_bytes} | _best_results(run) | _target_results(run)


def _best_results(run: RunData) -> dict[str, Any]:
    if not run.best:
        return {}
    on_test = run.planned.best_on_test if run.planned else {}
    metrics = run.best["metrics"] | {f"test_{name}": value for name, value in on_test.items()}
    return {f"best_{name}": value for name, value in metrics.items()} | {_BEST_STEP.key: run.best["step"]}


def _target_results(run: RunData) -> dict[str, float | str | None]:
    if run.target is None or not any(run.target.key in line for line in run.all_evaluations):
        return {}
    seconds, sent = cost_to_target(run) or (_NOT_REACHED, _NOT_REACHED)
    return {_TIME_TO_TARGET[run.is_simulated].key: seconds, _BYTES_TO_TARGET.key: sent}


def values(group: SeedGroup, key: str) -> list[float]:
    """Return an entry of `results` for each finished run that has it."""
    return list(_by_name(group.finished, key).values())


def _by_name(runs: Sequence[RunData], key: str) -> dict[str, float]:
    found = {run.name: results(run).get(key) for run in runs}
    return {name: value for name, value in found.items() if isinstance(value, int | float) and math.isfinite(value)}


def statistic(group: SeedGroup, key: str) -> Statistic:
    """Return mean, deviation and count of `values`."""
    found = values(group, key)
    mean = statistics.fmean(found) if found else None
    return Statistic(mean, statistics.stdev(found) if len(found) > 1 else None, len(found))


def metric_names(groups: Sequence[SeedGroup], most: int | None = None) -> list[str]:
    """Return the first metrics of the task, such as accuracy and loss, and that of the target."""
    found = dict.fromkeys(name for group in groups for run in group.runs for name in run.figures)
    names = [name for name in found if not (name.startswith(LOCAL) and name.removeprefix(LOCAL) in found)]
    target = groups[0].runs[0].target
    return [name for name in names if name in names[:most] or (target and target.metric in (name, LOCAL + name))]


def task_columns(groups: Sequence[SeedGroup], most: int | None = None) -> list[Column]:
    """Return the columns of `metric_names` for the consensus model, and for the local models if they were evaluated."""
    found = {name for group in groups for run in group.runs for name in run.figures}
    return [
        _metric_column(prefix, name, model, split_of(groups))
        for prefix, model in (("", CONSENSUS_MODEL), (LOCAL, LOCAL_MODELS))
        for name in metric_names(groups, most)
        if prefix + name in found
    ]


def _metric_column(prefix: str, name: str, model: str, split: str) -> Column:
    return Column(prefix + name, f"{model}: {split} {name.replace('_', ' ')}", f"{{:{figure_format(name)}}}".format)


def _best_columns(groups: Sequence[SeedGroup], only_monitored: bool = False) -> list[Column]:
    """Return the columns for the models that `train.monitor` selected."""
    bests = [run.best for group in groups for run in group.runs if run.best]
    names = dict.fromkeys(name for best in bests for name in ([best["metric"]] if only_monitored else best["metrics"]))
    columns = [_metric_column("best_", name, "best model", split_of(groups)) for name in names]
    for name in dict.fromkeys([*metric_names(groups, 2), *names]):
        if any(values(group, f"best_test_{name}") for group in groups):
            columns.append(_metric_column("best_test_", name, "best model", "test"))
    return [*columns, _BEST_STEP] if bests else []


def _model_columns(groups: Sequence[SeedGroup]) -> list[Column]:
    return [*task_columns(groups), *_best_columns(groups)]


def _time_columns(groups: Sequence[SeedGroup]) -> list[Column]:
    if any(group.is_simulated for group in groups):
        return [_SIMULATED, _SECONDS._replace(title="wall-clock seconds")]
    return [_SECONDS]


def _target_columns(groups: Sequence[SeedGroup]) -> list[Column]:
    if groups[0].runs[0].target is None:
        return []
    return [*dict.fromkeys(_TIME_TO_TARGET[group.is_simulated] for group in groups), _BYTES_TO_TARGET]


# ---- for readers


def group_rows(groups: Sequence[SeedGroup]) -> list[list[str]]:
    """Return the header and a row for each group: its settings, its number of runs and its results."""
    columns = [*_model_columns(groups), *_target_columns(groups), _ERROR, *_time_columns(groups), _BYTES]
    tuned = _tuned_keys(groups)
    keys = [key for key in groups[0].settings if key not in tuned]
    rows = [[*keys, *(f"tuned: {key}" for key in tuned), "runs", *(column.title for column in columns)]]
    for group in groups:
        settings = ["-" if group.settings[key] is None else as_text(group.settings[key]) for key in keys]
        settings += [_tuned_cell(group, key) for key in tuned]
        rows.append([*settings, _count(group), *(_mean_and_deviation(group, column) for column in columns)])
    return rows


def summary_rows(groups: Sequence[SeedGroup], metrics: int = 2) -> list[list[str]]:
    """Return the main results: a row of shared headings, a row of titles, and a row for each group."""
    simulated = [_SIMULATED] if any(group.is_simulated for group in groups) else []
    best = _best_columns(groups, only_monitored=True)
    columns = [*task_columns(groups, metrics), *best, *(_target_columns(groups) or simulated)]
    tuned = _tuned_keys(groups)
    endings = [key.rpartition(".")[2] for key in tuned]
    names = endings if len(set(endings)) == len(tuned) else tuned
    titles = ["mean ± deviation", "runs", *(f"tuned: {name}" for name in names), *(column.title for column in columns)]
    headings, _, subtitles = zip(*(title.rpartition(": ") for title in titles), strict=True)
    rows = [list(headings), list(subtitles)]
    for group in groups:
        cells = [*(_tuned_cell(group, key) for key in tuned), *(_mean_and_deviation(group, one) for one in columns)]
        rows.append([printable(group.label), _count(group), *cells])
    return rows


def terminal_table(groups: Sequence[SeedGroup]) -> str:
    """Return a narrow table of the groups, and lines with the best of them."""
    return "\n".join([table(summary_rows(groups)), *map(printable, [*notes(groups), *_best_groups(groups)])])


def _tuned_keys(groups: Sequence[SeedGroup]) -> list[str]:
    return list(dict.fromkeys(key for group in groups for key in group.runs[0].tuning.values))


def _tuned_cell(group: SeedGroup, key: str) -> str:
    run = group.runs[0]
    if key in run.tuning.values:
        return as_text(run.tuning.values[key]) + (EDGE_MARK if key in run.tuning.edges else "")
    return "-" if run.config.get(key) is None else f"{as_text(run.config[key])} (fixed)"


def _best_groups(groups: Sequence[SeedGroup]) -> Iterator[str]:
    """Yield the group with the best mean for each metric whose direction is known, which excludes a user's own."""
    if len({group.runs[0].split for group in groups}) > 1:
        return
    for word, name, choose in (("highest", "accuracy", max), ("lowest", "loss", min)):
        is_tested = any(values(group, f"best_test_{name}") for group in groups)
        # The last model of a monitored run is usually past its optimum.
        monitored = {"best_test_": "best model"} if is_tested else {"best_": "best model", "": CONSENSUS_MODEL}
        winners = []
        for models in [monitored] if is_tested else [monitored, {LOCAL: LOCAL_MODELS}]:
            if means := [mean for group in groups if (mean := _first_mean(group, name, models))]:
                winners.append(choose(means, key=lambda mean: mean[0])[1])
        if winners:
            yield f"{word} mean {'test' if is_tested else split_of(groups)} {name}: {', '.join(winners)}"


def _first_mean(group: SeedGroup, name: str, models: dict[str, str]) -> tuple[float, str] | None:
    """Return and describe the mean of a metric for the first of the models, given by prefix, that a group has."""
    for prefix, model in models.items():
        mean, _, count = statistic(group, prefix + name)
        if mean is not None:
            partial = f", {count} of {len(group.runs)} runs" if count < len(group.runs) else ""
            return mean, f"{group.label} ({mean:{figure_format(name)}}, {model}{partial})"
    return None


def printable(text: str) -> str:
    """Escape the control characters of a name."""
    return text if text.isprintable() else ascii(text)


def run_rows(groups: Sequence[SeedGroup]) -> list[list[str]]:
    """Return the header and a row for each run."""
    costs = [*_target_columns(groups), _SPEED, *_time_columns(groups), _BYTES]
    columns = [*_SIZE, *_model_columns(groups), *costs, _ERROR, _LOST]
    rows = [["run", "method", *(column.title for column in columns), "failures"]]
    for run in (run for group in groups for run in group.runs):
        known = _latest(run) | results(run)
        state = "stopped early" if run.state == FINISHED and run.summary.get("stopped_early") else run.state
        name = run.name if state == FINISHED else f"{run.name} ({state})"
        if run.split != split_of(groups):
            name += f" ({run.split})"
        cells = [_shown(known.get(column.key), column) for column in columns]
        failures = sum(event["event"] == "failure" for event in run.events)
        rows.append([name, run.method, *cells, str(failures)])
    return rows


def _shown(value: float | str | None, column: Column) -> str:
    return column.show(value) if isinstance(value, int | float) else value or "-"


def _latest(run: RunData) -> dict[str, Any]:
    """Return what is known of a run that has not ended."""
    newest = run.evaluations[-1] if run.evaluations else {}
    return run.figures | {
        "workers": run.environment.get("workers"),
        "steps": max((lines[-1].get("job_step", 0) for lines in run.workers.values()), default=None),
        "consensus_error": newest.get("consensus_error"),
        "mass_lost": (newest.get("ledger") or {}).get("lost"),
    }


def _left_out(group: SeedGroup) -> str:
    states = Counter(run.state for run in group.runs if run.state != FINISHED)
    return ", ".join(f"{count} {state}" for state, count in states.items())


def _count(group: SeedGroup) -> str:
    left_out = _left_out(group)
    return f"{len(group.finished)} of {len(group.runs)} ({left_out})" if left_out else str(len(group.runs))


def _mean_and_deviation(group: SeedGroup, column: Column) -> str:
    mean, std, count = statistic(group, column.key)
    missed = sum(results(run).get(column.key) == _NOT_REACHED for run in group.finished)
    if mean is None:
        return _NOT_REACHED if missed else "-"
    is_constant_traffic = column.show is size and size(std or 0) == size(0)
    text = column.show(mean) if std is None or is_constant_traffic else f"{column.show(mean)} ± {column.show(std)}"
    if missed:
        return f"{text} ({missed} {_NOT_REACHED})"
    return text if count == len(group.finished) else f"{text} (n = {count})"


# ---- for programs and spreadsheets


def _identifying_cells(runs: Sequence[RunData]) -> Iterator[dict[str, Any]]:
    """Yield the name, the state and the settings of each run."""
    swept = dict.fromkeys(key for run in runs if run.planned for key in run.planned.settings)
    keys = [*(swept or differing_keys(runs)), *(key for run in runs for key in run.tuning.values), "seed"]
    has_variants = any(run.variant for run in runs)
    for run in runs:
        known = run.config | (run.planned.settings if run.planned else {}) | run.tuning.values
        row: dict[str, Any] = {"run": run.name, "state": run.state}
        if has_variants:
            row["variant"] = run.variant
        yield row | {key: known.get(key) for key in keys} | {"held_out": run.split}


def runs_csv(runs: Sequence[RunData]) -> bytes:
    """Return a row for each run with its state, its settings and its `results`."""
    rows = []
    for run, row in zip(runs, _identifying_cells(runs), strict=True):
        rows.append(row | {key: value for key, value in results(run).items() if key not in row})
    return _csv(rows)


def curves_csv(runs: Sequence[RunData]) -> bytes:
    """Return a row for each run and evaluation."""
    rows = []
    for run, cells in zip(runs, _identifying_cells(runs), strict=True):
        clock = SIMULATED if run.is_simulated else "seconds"
        evaluations, local = lines_by_step(run, run.evaluations), lines_by_step(run, run.local.lines)
        sent = sent_until(run, np.array(list(evaluations), float)).tolist()
        for (step, line), sent_bytes in zip(evaluations.items(), sent, strict=True):
            row = cells | {"step": step, clock: run.seconds([line])[0]}
            row[_BYTES.key] = None if math.isnan(sent_bytes) else sent_bytes
            for key, value in (line | local.get(step, {})).items():
                if key.startswith(("test_", _ERROR.key)):
                    row.setdefault(key.removeprefix("test_"), value)
            if step in local:
                row[f"{clock}_of_local_models"] = run.seconds([local[step]])[0]
            rows.append(row)
    return _csv(rows, first_keys=("run", "variant", "seed", "step"))


def groups_csv(groups: Sequence[SeedGroup]) -> bytes:
    """Return a row for each group with its settings, and mean, deviation and count of its results."""
    rows = []
    columns = [*_model_columns(groups), _ERROR, *_time_columns(groups), _BYTES, _SPEED, *_target_columns(groups)]
    for group in groups:
        row = {"group": group.label, **group.settings, "count": len(group.finished), "left_out": _left_out(group)}
        run = group.runs[0]
        row["held_out"] = run.split
        if tuned := _tuned_keys(groups):
            row |= {key: run.tuning.values.get(key, run.config.get(key)) for key in tuned}
            row["at_grid_edge"] = " ".join(run.tuning.edges)
        for key, _, _ in columns:
            row[f"{key}_mean"], row[f"{key}_std"], row[f"{key}_count"] = statistic(group, key)
        rows.append(row)
    return _csv(rows)


def _csv(rows: Sequence[dict[str, Any]], first_keys: Sequence[str] = ()) -> bytes:
    widest = max([{}, *rows], key=len)  # the order of the columns must not depend on whether the first run has failed
    keys = dict.fromkeys(key for row in (first_keys, widest, *rows) for key in row)
    buffer = io.StringIO()
    writer = csv.writer(buffer, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(map(_cell, keys))
    writer.writerows([_cell(row.get(key)) for key in keys] for row in rows)
    text = buffer.getvalue()
    # Excel needs a byte order mark to read UTF-8, but Python's csv takes it for a part of the first name.
    return text.encode("ascii" if text.isascii() else "utf-8-sig", errors="backslashreplace")


def _cell(value: Any) -> str | float | None:
    """Return a value for CSV. An apostrophe keeps a spreadsheet from running text as a formula."""
    if value is None or isinstance(value, int | float):
        return value
    return spreadsheet_text(as_text(value))
