"""Progress bar of a running job, and the table of results at its end.

The bar reads the workers' step counters from shared memory, and the latest losses from their metrics files.
"""

import contextlib
import math
import os
import sys
import textwrap
import threading
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from tqdm import tqdm

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.output import metric_format, number, table
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.launch.supervisor.new_metrics import MetricsTailer
from gosgd.launch.supervisor.shard_results import format_shard_results
from gosgd.trainers.data.summary_line import pluralize
from gosgd.trainers.run_files.run_directory import RunDirectory, read_last_line, read_lines
from gosgd.trainers.run_files.run_summary import WorkerCoverage, task_metrics
from gosgd.trainers.run_files.worker_records import mean_training_metrics
from gosgd.utils.durations import format_duration
from gosgd.utils.errors import clip

_REFRESH_INTERVAL_S = 0.5
_STATUS_LINE_INTERVAL_S = 30.0
_THROUGHPUT_WINDOW_S = 10.0
_DEFAULT_COLUMNS = 80


class ProgressBar:
    """Progress bar in units of `train.steps`. Without a terminal, it prints a status line every 30 seconds.

    Args:
        workers: number of local workers, if the bar should count only their steps. Defaults to the world size.
    """

    def __init__(self, plan: JobSpec, job: ShmDirectory, workers: int | None = None) -> None:
        self._plan = plan
        self._workers = workers or plan.workers
        self._host_suffix = "" if self._workers == plan.workers else " on this host"
        self._total_steps = self._workers * plan.planned_steps()
        self._job_view = JobView.open(job)
        self._bar: tqdm[Any] | None = None
        if sys.stderr.isatty():
            self._bar = tqdm(bar_format="starting", ncols=_terminal_width(), nrows=20)
        self._start_time = time.monotonic()
        self._eta_baseline: tuple[float, int] | None = None
        self._last_draw_time = time.monotonic()
        self._step_history: deque[tuple[float, int]] = deque()
        self._metrics_tailer = MetricsTailer(plan.directory, self._workers)
        self._evaluation: dict[str, Any] = {}
        # When joining a running job, skip the GPU summary and the messages that its first launcher already printed.
        self._has_shown_setup = "setup" in plan.directory.read_environment()
        self._shown_notices = plan.directory.notices()
        self._last_read_time = 0.0
        self._stop_event = threading.Event()
        self._thread: threading.Thread | None = None

    def attach_to_job(self, job: ShmDirectory) -> None:
        """Read step counters from `job`, the new shared-memory directory that is created when all workers restart."""
        self._job_view = JobView.open(job)
        self._step_history.clear()

    def step(self) -> int:
        """Return the global step, which is the mean step count over the workers."""
        return self._position() // self._workers

    def update(self) -> None:
        """Redraw the display if the refresh interval has elapsed."""
        now = time.monotonic()
        if now - self._last_read_time >= _REFRESH_INTERVAL_S:
            self._show_updates()
        if now - self._last_draw_time >= (_STATUS_LINE_INTERVAL_S if self._bar is None else _REFRESH_INTERVAL_S):
            self._last_draw_time = now
            with contextlib.suppress(OSError):  # the terminal may have been closed
                self._draw(now, self._position())

    def _show_updates(self) -> None:
        """Print the GPU summary (once) and new messages from the workers, and load the latest evaluation results."""
        self._last_read_time = time.monotonic()
        # Refresh the total, because a user script reports its planned steps only once it is running.
        self._total_steps = self._workers * self._plan.planned_steps()
        environment = self._plan.directory.read_environment()
        has_accelerators = environment.get("devices") or environment.get("unusable_devices")
        if has_accelerators and environment.get("setup") and not self._has_shown_setup:
            self._has_shown_setup = True
            self.print_line(environment["setup"])
        notices = self._plan.directory.notices()
        for written_at, text in notices:
            if (written_at, text) not in self._shown_notices:
                self.print_line(text)
        self._shown_notices = notices
        for record in self._metrics_tailer.evaluations():
            if record.get("step") == 0:  # print the untrained model's metrics above the bar, so they stay visible
                self.print_line(f"before the first step: {format_evaluation(record, self._plan.held_out)}")
            else:
                self._evaluation = record

    def _position(self) -> int:
        steps_done = self._plan.method_traits.completed_steps(self._job_view, self._workers, self._plan.workers)
        return min(steps_done, self._total_steps) if self._total_steps else steps_done

    def _samples_per_second(self, now: float) -> float:
        total_steps = self._job_view.position()
        # Restart the throughput average if the step count jumps, as on joining a job or rolling back to a checkpoint.
        if self._step_history and not 0 < self._step_history[-1][1] <= total_steps:
            self._step_history.clear()
        self._step_history.append((now, total_steps))
        while now - self._step_history[0][0] > _THROUGHPUT_WINDOW_S and len(self._step_history) > 2:
            self._step_history.popleft()
        start_time, start_steps = self._step_history[0]
        _, end_steps = self._step_history[-1]
        return (
            (end_steps - start_steps) * self._plan.samples_per_local_step() / (now - start_time)
            if now > start_time
            else 0.0
        )

    def _describe_time(self, now: float, steps_done: int) -> str:
        """Return the remaining time if it is known, and otherwise the elapsed time."""
        # Measure speed from the first observed step, excluding startup time and steps taken before a resume.
        if self._eta_baseline is None or not 0 < self._eta_baseline[1] <= steps_done:
            self._eta_baseline = now, steps_done
        start, start_steps = self._eta_baseline
        if start_steps < steps_done < self._total_steps:
            remaining_s = (now - start) * (self._total_steps - steps_done) / (steps_done - start_steps)
            return f"{format_duration(round(remaining_s))} left"
        return f"in {format_duration(round(now - self._start_time))}"

    def _draw(self, now: float, steps_done: int) -> None:
        step, steps = steps_done // self._workers, self._total_steps // self._workers
        loss = _format_loss(self._metrics_tailer.training_loss())
        samples_per_s = self._samples_per_second(now)
        speed_text = f"{samples_per_s:,.0f} samples/s" if samples_per_s else ""
        if (simulated_s := self._metrics_tailer.simulated_seconds) is not None:
            speed_text = f"{simulated_s:,.1f} simulated s"
        evaluated_at = self._evaluation.get("step", 0)
        # At the last step, hide an older evaluation so that it is not mistaken for the final result.
        last_eval = {} if evaluated_at < steps <= step else self._evaluation
        evaluated_at = min(evaluated_at, last_eval.get("weights_step", evaluated_at))  # global weights are older
        eval_note = f"evaluated at step {evaluated_at:,}" if last_eval and evaluated_at < step else ""
        if self._bar is None:
            step_text = f"{step:,} of {steps:,}" if steps else f"{step:,}"
            evaluation = format_evaluation(last_eval, self._plan.held_out) if last_eval else ""
            parts = [
                f"{step_text} steps{self._host_suffix}",
                loss and f"train {loss}",
                speed_text,
                evaluation,
                eval_note,
            ]
            self.print_line(", ".join(filter(None, parts)))
            return
        test_texts = [f"{self._plan.held_out} {metric}" for metric in _format_test_metrics(last_eval)]
        job_label = f"{self._plan.method_traits.method} x{self._workers}{self._host_suffix}"
        parts = [
            self._describe_time(now, steps_done),
            loss,
            *test_texts[:1],
            speed_text,
            *test_texts[1:],
            eval_note,
            job_label,
        ]
        self._bar.ncols = columns = _terminal_width()
        self._bar.bar_format = bar_format(step, steps, parts, columns)
        self._bar.total = steps or None
        self._bar.n = step
        self._bar.refresh()

    def print_line(self, text: str) -> None:
        """Print a line above the bar."""
        with contextlib.suppress(OSError):
            tqdm.write(text, file=sys.stderr)

    def start_refresh_thread(self) -> Self:
        """Start a background thread that refreshes the progress bar."""
        self._thread = threading.Thread(target=self._refresh_loop, name="gosgd-progress", daemon=True)
        self._thread.start()
        return self

    def _refresh_loop(self) -> None:
        while not self._stop_event.wait(_REFRESH_INTERVAL_S):
            self.update()

    def close(self) -> None:
        """Draw the final state and stop the thread."""
        self._stop_event.set()
        if self._thread is not None:
            self._thread.join()
        self._show_updates()
        if self._bar is None:
            return
        with contextlib.suppress(OSError):
            summary = self._plan.directory.read_summary()
            is_complete = summary is not None and not summary["interrupted"] and self._total_steps
            final_steps = (
                summary["steps"] * self._workers if summary and summary.get("stopped_early") else self._total_steps
            )
            # For a completed run, draw the known total, because the step counters in shared memory may be gone by now.
            self._draw(time.monotonic(), final_steps if is_complete else self._position())
            self._bar.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _terminal_width() -> int:
    """Return the terminal width minus one, because writing to the last column may wrap the line."""
    return (os.get_terminal_size(sys.stderr.fileno()).columns or _DEFAULT_COLUMNS) - 1


def bar_format(step: int, steps: int, parts: Sequence[str], columns: int) -> str:
    """Build a tqdm `bar_format`: step count, bar, then the status texts in `parts` that fit in `columns` characters."""
    total_text = f"{steps:,}"
    step_text = f"{step:>{len(total_text)},}/{total_text} steps" if steps else f"{step:,} steps"
    bar_width = max(10, columns // 7)
    free_columns = columns - len(f"{step_text} |{'':{bar_width}}| " if steps else f"{step_text} ")
    visible_parts = list(filter(None, parts))
    while visible_parts and len(", ".join(visible_parts)) > free_columns:
        visible_parts.pop()
    text = ", ".join(visible_parts).replace("{", "{{").replace("}", "}}")
    return f"{step_text} |{{bar:{bar_width}}}| {text}" if steps else f"{step_text} {text}"


def _format_loss(loss: float | None) -> str:
    if loss is None:
        return ""
    return f"loss {number(loss, '.4f')}" if math.isfinite(loss) else "loss not finite"


def format_evaluation(record: dict[str, Any], split: str = "test") -> str:
    """Format an evaluation result from `metrics.jsonl`, for example as `test loss 0.1234, accuracy 95.00%`."""
    return f"{split} {', '.join(_format_test_metrics(record))}"


def _format_test_metrics(record: dict[str, Any]) -> list[str]:
    metrics = {name.removeprefix("test_"): value for name, value in record.items() if name.startswith("test_")}
    texts = [
        f"{name.replace('_', ' ')} {'not finite' if value is None else number(value, metric_format(name))}"
        for name, value in metrics.items()
    ]
    if texts and (missing := record.get("missing_workers")):  # a narrow terminal shows only the first metric
        texts[0] += f" (only {record['workers']} of {record['workers'] + missing} workers)"
    return texts


def _time_rows(summary: dict[str, Any]) -> list[tuple[str, str]]:
    seconds = f"{summary['seconds']:.1f}"
    if "simulated_seconds" not in summary:
        return [("seconds", seconds)]
    rows = [("wall-clock seconds", seconds), ("simulated seconds", f"{summary['simulated_seconds']:,.6g}")]
    if reasons := [deviation["reason"] for deviation in summary["deviations"]]:
        rows.append(("reproducible", f"not guaranteed, because {', '.join(reasons)}"))
    return rows


def _early_stopping_rows(summary: dict[str, Any]) -> list[tuple[str, str]]:
    rows = []
    if best := summary.get("best"):
        name = best["metric"]
        value = number(best["metrics"][name], metric_format(name))
        subset_note = f" on up to {best['eval_samples']:,} samples" if best["eval_samples"] else ""
        rows.append(
            (f"best {name.replace('_', ' ')}", f"{value}{subset_note} at step {best['step']:,}, saved in best/")
        )
    if summary.get("stopped_early"):
        rows.append(("stopped early", f"patience {summary['patience']}"))
    return rows


def _push_sum_rows(summary: dict[str, Any]) -> list[tuple[str, str]]:
    """Return result table rows that flag push-sum weight lost with failed workers, or weights that do not sum to 1."""
    rows = []
    if lost_fraction := summary.get("mass_lost"):
        rows.append(("lost in failures", f"{100 * lost_fraction:.3g}% of the workers' averaging weights"))
    if summary["mass_total"] not in (None, 1):
        rows.append(("averaging weights", f"sum to {summary['mass_total']:.6f} instead of 1"))
    return rows


def _format_metrics(metrics: dict[str, Any]) -> dict[str, str]:
    return {name.replace("_", " "): number(value, metric_format(name)) for name, value in metrics.items()}


def _format_worker_count(coverage: WorkerCoverage) -> str:
    workers, missing_ranks = coverage["workers"], coverage["missing"]
    if not missing_ranks:
        return pluralize(workers, "worker")
    ranks = clip(", ".join(map(str, missing_ranks)), 40)
    return f"only {workers} of {workers + len(missing_ranks)} workers (missing ranks: {ranks})"


def format_summary(summary: dict[str, Any], where: Path) -> str:
    """Format a run's `final/summary.json` as the results table that is printed after training."""
    metrics = task_metrics(summary)
    local_metrics = {
        name: metrics[f"local_{name}"] for name in metrics if "eval_local" in summary and f"local_{name}" in metrics
    }
    for name in local_metrics:
        del metrics[f"local_{name}"]
    metric_rows = _format_metrics(metrics)
    if summary.get("diverged"):
        metric_rows["loss"] = "not finite (diverged); lower optimizer.lr or set train.clip"
    elif metrics == {"loss": None} and not summary.get("interrupted"):
        metric_rows = {}  # a loop that does not evaluate
    directory = RunDirectory(where)
    last_lines = [] if metric_rows else list(map(read_last_line, directory.path.glob("workers/*/metrics.jsonl")))
    post_exchange_error = read_last_line(directory.metrics).get("consensus_error_after_exchange")
    num_partial = sum("missing_workers" in line for line in read_lines(directory.metrics))
    estimate_note = " (estimated)" if summary.get("consensus_error_estimated") else ""
    rows = [
        ("method", summary["method"]),
        ("workers", str(summary["workers"])),
        ("steps/worker", f"{summary['steps']:,}"),
        *metric_rows.items(),
        *((f"last training {name}", text) for name, text in _format_metrics(mean_training_metrics(last_lines)).items()),
        *_early_stopping_rows(summary),
        ("partial evaluations", f"{num_partial} during training averaged only some workers" if num_partial else "-"),
        ("samples/s", "-" if "simulated_seconds" in summary else number(summary["samples_per_second"] or None, ",.0f")),
        *_time_rows(summary),
        *_push_sum_rows(summary),
        (f"consensus error{estimate_note}", number(summary["consensus_error"], ".3e")),
        (f"after the exchange{estimate_note}", number(post_exchange_error, ".3e")),
        ("run directory", str(where)),
    ]
    if summary["method"] == "none" and not summary["steps"]:  # gosgd only launched the script, so it has no metrics
        rows = [row for row in rows if row[0] in ("workers", "run directory")]
    rows = [row for row in rows if row[1] != "-" or row[0] in metric_rows]  # hide rows without a value, except metrics
    layers_note = " with the local layers of worker 0" if directory.personal_layers_dir.is_dir() else ""
    split_label = f"{summary.get('held_out', 'held-out')} data"
    title = f"consensus model{layers_note} on {split_label}" if metric_rows else "result"
    if "pooled_sets" in summary:
        title += f", pooled over {_format_worker_count(summary['pooled_sets'])}"
        split_label = f"their own {split_label}"
    text = format_shard_results(directory, split_label)
    if "eval_local" in summary:
        mean_label = "sample-weighted mean" if "pooled_sets" in summary else "mean"
        text += f"local models on {split_label}, {mean_label} of {_format_worker_count(summary['eval_local'])}\n"
        local_rows = [(f"local {name}", value) for name, value in _format_metrics(local_metrics).items()]
        text += textwrap.indent(table(local_rows, left=2), "  ") + "\n" if local_rows else ""
    text += f"{title}\n" + textwrap.indent(table(rows, left=2), "  ")
    if test_rows := list(_format_metrics(summary.get("test_metrics", {})).items()):
        text += f"\n{'best' if summary.get('best') else 'consensus'} model on test data\n"
        text += textwrap.indent(table(test_rows, left=2), "  ")
    return text + (f"\n{summary['bottleneck']['message']}" if summary.get("bottleneck") else "")
