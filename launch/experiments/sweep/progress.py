"""Displays sweep progress: one line per completed run, and a progress bar with the step of each active run."""

import contextlib
import math
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tqdm import tqdm

from gosgd.launch.experiments.sweep.runs import State, SweepRun
from gosgd.launch.output import metric_format, number
from gosgd.launch.status.recorded_workers import recorded_workers
from gosgd.launch.supervisor.growing_log import LogTailer
from gosgd.launch.supervisor.log_echo import LogEcho
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_summary import task_metrics
from gosgd.utils.durations import format_duration
from gosgd.utils.errors import one_line

_BAR_REFRESH_INTERVAL_S = 1.0
_LOG_INTERVAL_S = 60.0
_BAR_FORMAT = "{n}/{total} runs |{bar:12}| {elapsed} {desc}"
_MAX_METRICS_SHOWN = 2
_START_IN_STEPS = 30
"""Starting a process costs about as much as this many steps of a small model."""


def work_of(run: RunConfig, steps: float | None = None) -> float:
    """Return the steps or epochs of all processes of a run, by which the remaining time is estimated."""
    steps = steps or run.train.steps
    duration = _START_IN_STEPS + steps * run.train.grad_accum_steps if steps else run.train.epochs or 0
    return duration * run.run.workers * run.train.processes


@dataclass
class SweepPace:
    """The work of earlier stages of a command, and the seconds that it has taken."""

    work: float = 0
    seconds: float = 0


class SweepProgress:
    """Progress bar of a sweep. Without a terminal, it instead prints a line when a run starts and once a minute.

    Args:
        work: that of each run, by name.
        later_work: the most that may follow in later stages; infinite if that is not known yet.
        pace: gets this stage's work and time added.
    """

    def __init__(
        self,
        ended: int,
        total: int,
        work: Mapping[str, float] | None = None,
        later_work: float = 0,
        pace: SweepPace | None = None,
    ) -> None:
        self._work, self._later_work, self._pace = work or {}, later_work, pace or SweepPace()
        self._ended_work = 0.0
        self._start_time = time.monotonic()
        self._num_ended = ended
        self._total_runs = total
        self._active_runs: list[SweepRun] = []
        self._earlier_log_sizes: dict[Path, int] = {}
        self._last_refresh = time.monotonic()
        self._warning_filter = LogEcho(echo_all=False)
        columns, rows = shutil.get_terminal_size()
        self._bar = tqdm(
            initial=ended, total=total, bar_format=_BAR_FORMAT, ncols=columns - 1, nrows=rows, leave=False, disable=None
        )

    def on_run_start(self, run: SweepRun, gpus: Sequence[str]) -> None:
        self._active_runs.append(run)
        self._earlier_log_sizes |= {path: path.stat().st_size for path in _error_logs(run)}
        if self._bar.disable:
            gpu_text = f" on GPU {', '.join(gpus)}" if gpus else ""
            self._print(f"{run.name}: {'continues' if run.has_begun else 'starts'}{gpu_text}")

    def ended(self, run: SweepRun) -> None:
        """Print a run's result and any worker warnings that have not been shown for another run."""
        self._active_runs.remove(run)
        for log_path in _error_logs(run):
            new_lines = LogTailer(log_path, self._earlier_log_sizes.get(log_path, 0)).new_lines()
            for line in self._warning_filter.select(new_lines, log_path):
                self._print(f"{run.name}: {line.removeprefix('gosgd: ')}")
        if run.state() in (State.UNFINISHED, State.PENDING):
            self._print(f"{run.name}: interrupted")
            return
        self._num_ended += 1
        self._bar.update()
        self._ended_work += self._work.get(run.name, 0)
        result = ", ".join([_format_result(run), *self._remaining_time(self._ended_work)])
        self._print(f"[{self._num_ended}/{self._total_runs}] {run.name}: {result}")

    def update(self) -> None:
        """Refresh the step counts of the active runs, at most once per refresh interval."""
        period_s = _LOG_INTERVAL_S if self._bar.disable else _BAR_REFRESH_INTERVAL_S
        if not self._active_runs or time.monotonic() - self._last_refresh < period_s:
            return
        self._last_refresh = time.monotonic()
        parts, done_work = [], self._ended_work
        for run in self._active_runs:
            step, steps = _read_progress(run)
            parts.append(f"{run.name}: step {step:,} of {steps:,}" if steps else f"{run.name}: starting")
            done_work += self._work.get(run.name, 0) * step / max(1, steps)
        text = ", ".join([*self._remaining_time(done_work), *parts])
        if self._bar.disable:
            self._print(text)
        else:
            self._bar.set_description_str(text)

    def _remaining_time(self, done_work: float) -> list[str]:
        open_work = max(0.0, sum(self._work.values()) - done_work)
        if not 0 < open_work + self._later_work < math.inf or not self._pace.work + done_work:
            return []
        rate = (self._pace.seconds + time.monotonic() - self._start_time) / (self._pace.work + done_work)
        least, most = (format_duration(math.ceil(rate * work)) for work in (open_work, open_work + self._later_work))
        if not self._later_work:
            return [f"about {least} left"]
        return [f"{least} to {most} left" if open_work else f"up to {most} left"]

    def _print(self, text: str) -> None:
        with contextlib.suppress(OSError):  # the terminal may have been closed
            tqdm.write(text, file=sys.stderr)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._bar.close()
        self._pace.work += self._ended_work
        self._pace.seconds += time.monotonic() - self._start_time


def _error_logs(run: SweepRun) -> list[Path]:
    return sorted(run.directory.logs.glob("worker-*/attempt-*/stderr.log"))


def _read_progress(run: SweepRun) -> tuple[int, int]:
    """Return the run's step and its total, which is 0 while it starts."""
    total_steps = run.directory.read_environment().get("steps")
    if not total_steps:
        return 0, 0
    step = max((worker.job_step for worker in recorded_workers(run.directory).values()), default=0)
    return min(step, total_steps), total_steps


def _format_result(run: SweepRun) -> str:
    state = run.state()
    if state is State.FAILED:
        return f"failed, see {run.log}\n  {one_line(run.reason())}"
    if state is State.DIVERGED:
        return "diverged"
    summary = run.directory.stored_summary()
    metrics = [(name, value) for name, value in task_metrics(summary).items() if value is not None][:_MAX_METRICS_SHOWN]
    text = ", ".join(f"{name} {number(value, metric_format(name))}" for name, value in metrics) or "finished"
    if best := summary.get("best"):
        name = best["metric"]
        text += f"; best {name} {number(best['metrics'][name], metric_format(name))} at step {best['step']:,}"
    if summary.get("stopped_early"):
        text += f"; stopped early at step {summary['steps']:,}"
    return text
