"""Shows the progress of a sweep: a line for each run that has ended, and a bar with the steps of the others."""

from __future__ import annotations

import contextlib
import shutil
import sys
import time
from collections.abc import Sequence

from tqdm import tqdm
from typing_extensions import Self

from gosgd.launch.output import figure_format, number
from gosgd.launch.supervisor.growing_log import GrowingLog
from gosgd.launch.supervisor.log_echo import LogEcho
from gosgd.launch.sweep.runs import State, SweepRun
from gosgd.launch.tools.status.recorded_workers import recorded_workers
from gosgd.trainers.run_files.run_summary import task_figures
from gosgd.utils.errors import one_line

_BAR_PERIOD_S = 1.0
_LINE_PERIOD_S = 60.0
_BAR = "{n}/{total} runs |{bar:12}| {elapsed}<{remaining} {desc}"
_SHOWN_FIGURES = 2


class SweepProgress:
    """Without a terminal, there is a line at each start and every minute in place of the bar."""

    def __init__(self, ended: int, total: int) -> None:
        self._ended = ended
        self._total = total
        self._running: list[SweepRun] = []
        self._shown_at = time.monotonic()
        self._warnings = LogEcho(everything=False)
        columns, rows = shutil.get_terminal_size()
        self._bar = tqdm(
            initial=ended, total=total, bar_format=_BAR, ncols=columns - 1, nrows=rows, leave=False, disable=None
        )

    def started(self, run: SweepRun, gpus: Sequence[str]) -> None:
        """Add a run to those whose steps are shown."""
        self._running.append(run)
        if self._bar.disable:
            where = f" on GPU {', '.join(gpus)}" if gpus else ""
            self._say(f"{run.name}: {'continues' if run.has_begun else 'starts'}{where}")

    def ended(self, run: SweepRun) -> None:
        """Print the result of a run, and the warnings of its workers that no other run has had."""
        self._running.remove(run)
        for log in sorted(run.directory.logs.glob("worker-*/attempt-*/stderr.log")):
            for line in self._warnings.select(GrowingLog(log).new_lines(), log):
                self._say(f"{run.name}: {line.removeprefix('gosgd: ')}")
        if run.state() in (State.UNFINISHED, State.PENDING):
            self._say(f"{run.name}: interrupted")
            return
        self._ended += 1
        self._bar.update()
        self._say(f"[{self._ended}/{self._total}] {run.name}: {_result(run)}")

    def update(self) -> None:
        """Show the steps of the running jobs if the display is older than its period."""
        period_s = _LINE_PERIOD_S if self._bar.disable else _BAR_PERIOD_S
        if not self._running or time.monotonic() - self._shown_at < period_s:
            return
        self._shown_at = time.monotonic()
        text = ", ".join(f"{run.name}: {_position(run)}" for run in self._running)
        if self._bar.disable:
            self._say(text)
        else:
            self._bar.set_description_str(text)

    def _say(self, text: str) -> None:
        with contextlib.suppress(OSError):  # the terminal may have been closed
            tqdm.write(text, file=sys.stderr)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._bar.close()


def _position(run: SweepRun) -> str:
    steps = run.directory.read_environment().get("steps")
    if not steps:
        return "starting"
    step = max((worker.job_step for worker in recorded_workers(run.directory).values()), default=0)
    return f"step {min(step, steps):,} of {steps:,}"


def _result(run: SweepRun) -> str:
    state = run.state()
    if state is State.FAILED:
        return f"failed, see {run.log}\n  {one_line(run.reason())}"
    if state is State.DIVERGED:
        return "diverged"
    summary = run.directory.stored_summary()
    figures = list(task_figures(summary).items())[:_SHOWN_FIGURES]
    text = ", ".join(f"{name} {number(value, figure_format(name))}" for name, value in figures)
    if best := summary.get("best"):
        name = best["metric"]
        text += f"; best {name} {number(best['metrics'][name], figure_format(name))} at step {best['step']:,}"
    if summary.get("stopped_early"):
        text += f"; stopped early at step {summary['steps']:,}"
    return text
