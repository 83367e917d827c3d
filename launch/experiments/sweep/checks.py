"""Validates all runs of a sweep before any of them starts, and estimates their resource requirements."""

import contextlib
import io
import math
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from gosgd.launch.experiments.report.local_models import LOCAL_PREFIX
from gosgd.launch.experiments.sweep.combinations import Combination, prefix_errors_with_run
from gosgd.launch.experiments.sweep.folder import SweepEntry
from gosgd.launch.experiments.sweep.runs import SweepRun, config_key
from gosgd.launch.jobs.load_config import import_custom_components, stored_config
from gosgd.launch.jobs.resources import Resources, guess_memory, required_cpus, required_memory
from gosgd.launch.jobs.yaml_plan import Components, build_components, check_settings, make_plan
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.batch import to_device
from gosgd.trainers.local_step.components import reported_metrics
from gosgd.trainers.run_files.run_summary import task_metrics
from gosgd.utils.errors import UserError
from gosgd.utils.usable_processors import WORKERS_PER_CPU


class TargetCheck:
    """Collects the metric names of a sweep's runs, until it finds that of the target."""

    def __init__(self) -> None:
        self._names = {"loss"}
        self._accepted_names = {"loss"}
        self._problem = ""

    def add_result(self, run: SweepRun) -> None:
        self._names.update(task_metrics(run.directory.stored_summary()))

    def add_planned(self, combination: Combination, components: Components) -> None:
        if combination.target is None:
            return
        metric = combination.target.metric
        self._accepted_names = {metric, metric.removeprefix(LOCAL_PREFIX)}
        self._problem = f"{combination.target_source}: got the metric {metric}"
        if not self._names & self._accepted_names:
            task = tasks.build(combination.loaded.config.task, components.data)
            example = to_device(components.data.example(), components.flat.vector.device)
            self._names.update(reported_metrics(task, components.model, example) or [metric])

    def finish(self) -> None:
        if not self._names & self._accepted_names:
            raise UserError(f"{self._problem}, expected one of {', '.join(sorted(self._names))}")


class CheckedRun(NamedTuple):
    """A validated run that still needs training, with its resource requirements."""

    run: SweepRun
    resources: Resources


def check_runs(
    entries: Sequence[SweepEntry], max_gpus: int, on_this_host: bool = True, printed_lines: set[str] | None = None
) -> list[CheckedRun]:
    """Validate each unfinished run by building its data and model.

    Args:
        max_gpus: maximum number of GPUs per run.
        on_this_host: whether to also check that this machine has the resources for the runs; False for SLURM.
        printed_lines: the messages of earlier calls, which are not repeated.

    Raises:
        UserError: a run cannot start.
    """
    resource_cache: dict[str, Resources] = {}
    checked_runs: dict[str, CheckedRun] = {}
    printed_lines = set() if printed_lines is None else printed_lines
    target_check = TargetCheck()
    for entry in entries:
        if entry.run.state().is_final:
            target_check.add_result(entry.run)
            continue
        cache_key = _validation_cache_key(entry.loaded.config)
        if cache_key not in resource_cache:
            with prefix_errors_with_run(entry.run.name):
                resource_cache[cache_key] = _check_run(entry, max_gpus, on_this_host, printed_lines, target_check)
        resources, run = resource_cache[cache_key], entry.loaded.config
        if on_this_host and run.simulate is not None:
            # Simulated workers mostly wait for each other, and their results do not depend on the machine's load.
            resources = resources._replace(cpus=math.ceil(resources.cpus / run.train.processes / WORKERS_PER_CPU))
        checked_runs[entry.run.name] = CheckedRun(entry.run, resources)
    target_check.finish()
    return list(checked_runs.values())


def _validation_cache_key(run: RunConfig) -> str:
    """Return a cache key that lets runs that differ only in their seed be validated once."""
    if getattr(run.data, "partition", None) is None:  # with a random partition, some seeds may leave a worker no data
        run = run.model_copy(update={"seed": 0})
    return config_key(run)


def _check_run(
    entry: SweepEntry, max_gpus: int, on_this_host: bool, printed_lines: set[str], target_check: TargetCheck
) -> Resources:
    run = entry.loaded.config
    num_gpus = _required_gpus(run, max_gpus)
    import_custom_components(entry.loaded)
    if run.loop is not None:
        check_settings(entry.loaded)
        if on_this_host:
            with _deduplicate_stderr(printed_lines):
                make_plan(entry.loaded, "auto")
        memory = guess_memory(run.run.workers * run.train.processes, num_gpus > 0)
        return Resources(required_cpus(run, run.run.workers, num_gpus), memory, num_gpus)
    components = build_components(entry.loaded, accelerators=num_gpus > 0, stored=stored_config(entry.run.directory))
    target_check.add_planned(entry.combination, components)
    if on_this_host:
        with _deduplicate_stderr(printed_lines):
            make_plan(entry.loaded, "auto", components=components)
    num_workers = run.run.workers
    num_cpus = required_cpus(run, num_workers, num_gpus, components.data)
    return Resources(num_cpus, required_memory(run, components, num_workers, num_gpus > 0), num_gpus)


def _required_gpus(run: RunConfig, max_gpus: int) -> int:
    if run.run.device == "cpu" or not max_gpus:
        return 0
    processes = run.run.workers * run.train.processes
    if run.run.workers_per_device == "auto":
        return min(processes, max_gpus)
    num_gpus = math.ceil(processes / run.run.workers_per_device)
    if num_gpus > max_gpus:
        raise UserError(
            f"run.workers_per_device: got {run.run.workers_per_device} for {processes} processes on {max_gpus} GPUs,"
            f" expected at least {math.ceil(processes / max_gpus)} or auto"
        )
    return num_gpus


@contextlib.contextmanager
def _deduplicate_stderr(printed_lines: set[str]) -> Iterator[None]:
    """Deduplicate stderr lines, because most runs load the same dataset and would print the same summary."""
    with contextlib.redirect_stderr(io.StringIO()) as output:
        yield
    for line in output.getvalue().splitlines():
        if line not in printed_lines:
            printed_lines.add(line)
            print(line, file=sys.stderr)
