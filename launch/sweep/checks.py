"""Checks all runs of a sweep before the first one starts, and finds what each of them needs."""

from __future__ import annotations

import contextlib
import io
import math
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from gosgd.launch.jobs.load_config import import_custom_components, stored_config
from gosgd.launch.jobs.resources import Resources, cpus_of, memory_of
from gosgd.launch.jobs.yaml_plan import build_components, make_plan
from gosgd.launch.sweep.combinations import errors_of_run
from gosgd.launch.sweep.folder import SweepEntry
from gosgd.launch.sweep.runs import SweepRun, identity
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError


class CheckedRun(NamedTuple):
    """A run that has yet to be trained."""

    run: SweepRun
    needs: Resources


def check_runs(entries: Sequence[SweepEntry], most_gpus: int, on_this_host: bool = True) -> list[CheckedRun]:
    """Build the data and the model of each run that has no result.

    Args:
        most_gpus: that one run may use.
        on_this_host: whether the runs must also fit into this machine.

    Raises:
        UserError: a run cannot start.
    """
    needs: dict[str, Resources] = {}
    checked: dict[str, CheckedRun] = {}
    printed: set[str] = set()
    for entry in entries:
        if entry.run.state().is_final:
            continue
        job = _checked_settings(entry.loaded.config)
        if job not in needs:
            with errors_of_run(entry.run.name):
                needs[job] = _check(entry, most_gpus, on_this_host, printed)
        checked[entry.run.name] = CheckedRun(entry.run, needs[job])
    return list(checked.values())


def _checked_settings(run: RunConfig) -> str:
    """Return what the check depends on. The seed matters only if it divides the data, where a shard can be empty."""
    if getattr(run.data, "partition", None) is None:
        run = run.model_copy(update={"seed": 0})
    return identity(run)


def _check(entry: SweepEntry, most_gpus: int, on_this_host: bool, printed: set[str]) -> Resources:
    run = entry.loaded.config
    gpus = _gpus_of(run, most_gpus)
    import_custom_components(entry.loaded)
    components = build_components(entry.loaded, accelerators=gpus > 0, stored=stored_config(entry.run.directory))
    if on_this_host:
        with _without_repeated_lines(printed):
            make_plan(entry.loaded, "auto", components=components)
    workers = run.run.workers
    cpus = cpus_of(run, workers, gpus, components.data)
    return Resources(cpus, memory_of(run, components, workers, gpus > 0), gpus)


def _gpus_of(run: RunConfig, most: int) -> int:
    if run.run.device == "cpu" or not most:
        return 0
    processes = run.run.workers * run.train.processes
    if run.run.workers_per_device == "auto":
        return min(processes, most)
    gpus = math.ceil(processes / run.run.workers_per_device)
    if gpus > most:
        raise UserError(
            f"run.workers_per_device: got {run.run.workers_per_device} for {processes} processes on {most} GPUs,"
            f" expected at least {math.ceil(processes / most)} or auto"
        )
    return gpus


@contextlib.contextmanager
def _without_repeated_lines(printed: set[str]) -> Iterator[None]:
    """Print only new messages: most runs read the same data, and would repeat its description."""
    with contextlib.redirect_stderr(io.StringIO()) as output:
        yield
    for line in output.getvalue().splitlines():
        if line not in printed:
            printed.add(line)
            print(line, file=sys.stderr)
