"""Rejects a sweep before it trains if none of its runs reports the metric of the target."""

from __future__ import annotations

from gosgd.launch.experiments.report.local_models import LOCAL_PREFIX
from gosgd.launch.experiments.sweep.combinations import Combination
from gosgd.launch.experiments.sweep.runs import SweepRun
from gosgd.launch.jobs.yaml_plan import Components
from gosgd.trainers import tasks
from gosgd.trainers.data.batch import to_device
from gosgd.trainers.local_step.train_step import reported_metrics
from gosgd.trainers.run_files.run_summary import task_metrics
from gosgd.utils.errors import UserError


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
