"""Collects the jobs of several scripts and launchers in one JSON file, and compares each with that of torchrun."""

import argparse
import json
import math
import shutil
import tempfile
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, report
from benchmarks.scripts.jobs import Figures, Launcher, Pace, run_job

SLOWDOWN = 5
"""Time of a sample on the second worker over that on the first."""


def add_options(command: argparse.ArgumentParser) -> None:
    """Add the options that `Comparison` reads."""
    command.add_argument("--out", type=Path, metavar="DIR", help="keep the files of each job in DIR/SCRIPT/LAUNCHER")
    command.add_argument("--limit-s", type=command_line.above_zero, default=150.0, help="time limit of a job")


@contextmanager
def output_folder(given: argparse.Namespace) -> Iterator[Path]:
    """Yield the folder of --out, or a temporary one."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(given.out or name).resolve()


class Comparison:
    """The jobs of a benchmark. Those that the file of --json already has stay until they are run again."""

    def __init__(self, given: argparse.Namespace, machine: dict[str, Any]) -> None:
        self._given = given
        self._machine = machine
        self._results: dict[str, dict[str, Figures]] = {}
        if given.json is not None and given.json.exists():
            earlier = json.loads(given.json.read_text())["results"]
            # A file with this key has the results of another task.
            self._results = {} if "scripts" in earlier else earlier

    def run(
        self, folder: Path, launcher: Launcher, script: list[str], pace: Pace, loss: Callable[[Path], float]
    ) -> None:
        """Run a job in the folder SCRIPT/LAUNCHER, evaluate the model that it has saved there, and write the JSON."""
        job = run_job(launcher, script, pace, folder, self._given.limit_s) | {"pace": json.loads(json.dumps(pace))}
        job["loss"] = job["failure"] = None
        if job["exit_code"] is None:
            job["failure"] = "time limit"
        elif job["exit_code"]:
            job["failure"] = f"exit code {job['exit_code']}"
        elif job["steps_s"] is None:
            job["failure"] = "no step"
        elif launcher.kill is not None and not job["was_killed"]:
            job["failure"] = "nobody was killed"
        else:
            try:
                job["loss"] = _finite(loss(folder))
            except Exception:
                traceback.print_exc()
                job["failure"] = "no usable model"
        jobs = self._results.setdefault(folder.parent.name, {})
        jobs[folder.name] = job
        for one in jobs.values():
            one.update(relative(one, jobs.get("torchrun")))
        report.finish(self._given, self._machine, self._results)
        report.progress(" ".join([folder.parent.name, folder.name, *_cells(job)]))
        for line in job["division"]:
            report.progress(f"  {line}")
        if job["failure"]:
            report.progress("\n".join((folder / "output.txt").read_text(errors="replace").splitlines()[-15:]))

    def reserved_by_torchrun(self, script: str) -> int:
        """Return the peak of the memory that torch has taken on a GPU in that job, which must have been run."""
        return int(self._results[script]["torchrun"]["reserved_bytes"])

    def table(self) -> str:
        """Return all jobs as a Markdown table."""
        heads = ("script", "launcher", "loss", "above torchrun", "steps, s", "over torchrun", "command, s", "samples")
        rows = [
            (script, name, *_cells(job), f"{job['peak_bytes'] / 2**20:.1f}" if job.get("peak_bytes") else "")
            for script, jobs in self._results.items()
            for name, job in jobs.items()
        ]
        return report.grid((*heads, "GPU, MiB"), rows)


def emptied(folder: Path) -> Path:
    """Remove the files of an earlier job, whose model must not be taken for that of the next."""
    if folder.exists():
        shutil.rmtree(folder)
    return folder


def relative(job: Figures, reference: Figures | None) -> Figures:
    """Return a job's loss and time relative to another, if both have succeeded with the same steps and sleeps."""
    if reference is None or job["failure"] or reference["failure"] or job["pace"] != reference["pace"]:
        return {"loss_above_torchrun": None, "time_over_torchrun": None}
    return {
        "loss_above_torchrun": job["loss"] - reference["loss"],
        "time_over_torchrun": job["steps_s"] / reference["steps_s"],
    }


def _finite(loss: float) -> float:
    if not math.isfinite(loss):
        raise ValueError(f"got the loss {loss}, expected a finite one")
    return loss


def _cells(job: Figures) -> list[str]:
    command_s, samples = f"{job['command_s']:.0f}", " + ".join(map(str, job["samples"]))
    if job["failure"]:
        return [job["failure"], "", "", "", command_s, samples]
    is_compared = job["time_over_torchrun"] is not None
    above = f"{job['loss_above_torchrun']:+.4f}" if is_compared else ""
    ratio = f"{job['time_over_torchrun']:.2f}" if is_compared else ""
    return [f"{job['loss']:.4f}", above, f"{job['steps_s']:.1f}", ratio, command_s, samples]
