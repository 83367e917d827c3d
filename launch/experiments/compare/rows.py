"""The settings of each row of a comparison, and the number of its steps that fit into a budget of simulated time."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gosgd.configs.loader import LoadedConfig, with_values
from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.explain.advice import gosgd_settings, persyn_settings
from gosgd.launch.experiments.explain.cluster_view import mean_compute_s
from gosgd.launch.experiments.explain.recommendation import describe
from gosgd.launch.experiments.sweep.combinations import Settings
from gosgd.launch.jobs.cluster_prediction import step_cost
from gosgd.launch.jobs.prediction.asynchronous import job_step_s
from gosgd.launch.jobs.prediction.dry_run import DryRun
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.trainers.optim.learning_rate_schedule import ScheduleConfig
from gosgd.utils.errors import UserError, suggestion

DDP, DDP_BF16, POWERSGD = "DDP", "DDP bf16", "DDP PowerSGD"
ONE_WORKER, NO_COMMUNICATION, THIS_JOB = "one worker", "no communication", "this job"
_ROWS = (DDP, DDP_BF16, POWERSGD, "GoSGD", "PerSyn", "async_diloco", ONE_WORKER, NO_COMMUNICATION, THIS_JOB)
_RANKS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)
_KEPT_STEPS = 2 / 3
"""PowerSGD gets the highest rank that leaves it this share of the steps of rank 1.

In the recipe `slow_cluster`, that rank ends with a lower loss than half or twice the rank in the same time.
"""
_POINTS_PER_CURVE = 10
_MAX_SAMPLED_STEPS = 2000


def select_rows(methods: Sequence[str]) -> list[str]:
    """Return the rows that `--methods` names. Case, spaces and underscores do not matter."""

    def simplified(name: str) -> str:
        return re.sub(r"[\s_-]", "", name.lower())

    known = {simplified(name): name for name in (*METHODS.names(), *_ROWS)} | {
        "fullysync": DDP,
        "none": NO_COMMUNICATION,
    }
    for name in methods:
        if simplified(name) not in known:
            names = list(dict.fromkeys([*_ROWS, *known.values()]))
            raise UserError(f"--methods: got {name}{suggestion(name, names)}, expected some of {', '.join(names)}")
    return list(dict.fromkeys(known[simplified(name)] for name in methods))


def duration_settings(job: RunConfig, steps: int) -> Settings:
    """Return the settings with which a job takes these steps, and its schedule and evaluations shrink in proportion."""
    scale = steps / (job.train.steps or steps)
    interval = max(1, round(job.run.eval_every * scale) if job.train.monitor else steps // _POINTS_PER_CURVE)
    settings: Settings = {
        "train.steps": steps,
        "run.eval_every": interval,
        "run.log_every": min(job.run.log_every, interval),
    }
    if isinstance(schedule := getattr(job.optimizer, "schedule", None), ScheduleConfig):
        for key in ("warmup", "every", "milestones"):
            given = getattr(schedule, key, None)
            values = given if isinstance(given, list) else [given]
            scaled = [math.ceil(value * scale) if isinstance(value, int) else value for value in values]
            if scaled != values:
                settings[f"optimizer.schedule.{key}"] = scaled if isinstance(given, list) else scaled[0]
    return settings


@dataclass(frozen=True)
class Row:
    """A method with its settings, and a budget. N steps are expected to take `warmup_s` + N x `step_s`."""

    method: str  # the name of its row at equal time
    settings: Settings
    budget_s: float
    step_s: float
    warmup_s: float = 0.0
    max_steps: float = math.inf
    note: str = ""

    @property
    def steps(self) -> int:
        return int(max(1, min(self.max_steps, (self.budget_s - self.warmup_s) / self.step_s + 1e-6)))

    @property
    def is_baseline(self) -> bool:
        return bool(self.settings["exchange"]["method"] == "fully_sync")

    @property
    def is_control(self) -> bool:
        return bool(self.settings["exchange"]["method"] == "none")

    def measured(self, seconds: float) -> Row:
        """Return the row with the step time of a run that has taken these seconds."""
        warmup_s = self.warmup_s if self.warmup_s < seconds else 0.0
        return replace(self, warmup_s=warmup_s, step_s=(seconds - warmup_s) / self.steps)


class Planner:
    """Plans the rows of a job that has `train.steps` and a `simulate` section.

    Args:
        layout: the settings that merge each node's GPUs into one worker, for the methods with local steps.
        solo_slowdown: how much larger the batch of a worker becomes if it is the only one.
    """

    def __init__(
        self, job: LoadedConfig[RunConfig], flat: FlatParameters, layout: Settings, solo_slowdown: float
    ) -> None:
        self.job, self.flat, self._solo_slowdown = job, flat, solo_slowdown
        run = job.config
        assert run.simulate is not None and run.train.steps is not None
        self.steps, self.simulate = run.train.steps, run.simulate
        dry_run = DryRun(run, FullySyncConfig(), run.simulate, flat)
        self.budget_s = self.steps * job_step_s(dry_run.mean_step_s)
        self._compute_s = mean_compute_s(run, run.simulate)
        self.cluster, self._stragglers = describe(dry_run, min(dry_run.link_bytes_per_s()) * self._compute_s)
        self._layout = layout if self.cluster.has_slow_link else {}

    def default_rows(self) -> list[Row]:
        """Return all rows at equal time. The job's own `exchange` is one of them unless another row has it."""
        *rows, own = (self.row(method) for method in _ROWS)
        exchanges = [with_values(self.job, {"exchange": row.settings["exchange"]}).config.exchange for row in rows]
        return rows if self.job.config.exchange in exchanges else [*rows, own]

    def row(self, method: str, factor: float = 1) -> Row:
        """Return a row with `factor` times the budget."""
        if method != POWERSGD:
            return self._predicted(method, self._settings(method), factor)
        rows: list[Row] = []
        for rank in _RANKS:
            compress = {
                "name": "powersgd",
                "rank": rank,
                **({"dtype": "bfloat16"} if self.cluster.has_slow_link else {}),
            }
            row = self._predicted(method, self._ddp(compress=compress), factor)
            if rows and row.steps < min(
                row.max_steps, _KEPT_STEPS * (row.budget_s - rows[0].warmup_s) / rows[0].step_s
            ):
                break
            rows.append(row)
        return rows[-1]

    def variant(self, row: Row) -> Settings:
        return row.settings | duration_settings(self.job.config, row.steps)

    def _settings(self, method: str) -> Settings:
        cluster = self.cluster._replace(gpus_per_worker=self.cluster.gpus) if self._layout else self.cluster
        return {
            DDP: self._ddp(),
            DDP_BF16: self._ddp(compress="bfloat16"),
            "GoSGD": {"exchange": gosgd_settings(cluster), **self._layout},
            "PerSyn": {"exchange": persyn_settings(cluster, self._stragglers), **self._layout},
            "async_diloco": {"exchange": {"method": method}, **self._layout},
            ONE_WORKER: solo_settings(self.job.config, self._solo_slowdown),
            NO_COMMUNICATION: {"exchange": {"method": "none"}, **self._layout},
            THIS_JOB: {"exchange": self.job.data["exchange"]},
        }.get(method, {"exchange": {"method": method}})

    def _ddp(self, **options: object) -> Settings:
        run = self.job.config
        if run.train.find_unused_parameters or getattr(run.exchange, "find_unused_parameters", False):
            options["find_unused_parameters"] = True
        return {"exchange": {"method": "fully_sync", **options}}

    def _predicted(self, method: str, settings: Settings, factor: float) -> Row:
        row = Row(method, settings, factor * self.budget_s, self.budget_s / self.steps)
        row = replace(row, max_steps=2 * self.steps) if row.is_baseline else row
        try:
            run = with_values(self.job, settings).config
            exchange = get_method_options(run)
            dry_run = DryRun(run, exchange, run.simulate or self.simulate, self.flat)
            if row.is_control:  # each worker takes all its steps, so the slowest one counts
                dry_run.compute(range(0, self.steps, 1 + self.steps // _MAX_SAMPLED_STEPS))
                return replace(row, step_s=dry_run.end_time() / self.steps)
            cost = step_cost(dry_run, exchange)
        except UserError:  # a custom rule has no cost model, so its first run measures the step time
            return row
        return replace(row, step_s=cost.step_s - cost.warmup_s / self.steps, warmup_s=cost.warmup_s, note=cost.note)


def solo_settings(job: RunConfig, slowdown: float = 1) -> Settings:
    """Return the settings that leave the fastest worker of a job alone."""
    assert job.simulate is not None
    settings: Settings = {"exchange": {"method": "none"}, "run.workers": 1, "simulate.bandwidth": None}
    step_time = job.simulate.step_time
    if isinstance(step_time, list) or slowdown != 1:
        fastest_s = min(step_time) if isinstance(step_time, list) else mean_compute_s(job, job.simulate)
        settings["simulate.step_time"] = slowdown * fastest_s
    return settings
