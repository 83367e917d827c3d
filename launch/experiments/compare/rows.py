"""The names of a comparison's rows, and a row: a method with its settings and the steps that fit into its budget."""

import math
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from gosgd.configs.loader import dump_value
from gosgd.gossip.methods import METHODS
from gosgd.launch.experiments.sweep.combinations import Settings
from gosgd.trainers.config import RunConfig
from gosgd.trainers.optim.learning_rate_schedule import ScheduleConfig
from gosgd.utils.errors import UserError, suggestion

DDP, DDP_BF16, DDP_ACCUMULATION = "DDP", "DDP (bfloat16)", "DDP (accumulation)"
POWERSGD, LATE_POWERSGD = "DDP (PowerSGD)", "DDP (PowerSGD after warm-up)"
ONE_GPU, ONE_NODE, NO_COMMUNICATION = "One GPU", "One node", "No communication"
GOSGD, PERSYN, ASYNC_DILOCO = "GoSGD", "PerSyn", "Async DiLoCo"
WITH_ACCUMULATION = {f"{name} (accumulation)": name for name in (ONE_GPU, ONE_NODE)}
"""The rows that spend a longer budget on a larger batch, and those that spend it on more steps."""
WITH_FULL_BATCH = {f"{name} (full batch)": name for name in (ONE_GPU, ONE_NODE)}
"""The rows that accumulate the job's global batch. Where that is faster than the network, they replace DDP's rows."""
THIS_JOB = "this job"
"""How `--methods` selects the job's own `exchange`. Its row is named after the method."""
DEFAULT = "default"
"""How `--methods` selects the rows that a comparison has without it."""
BASELINES = (DDP, DDP_BF16, ONE_GPU, ONE_NODE, DDP_ACCUMULATION, POWERSGD, LATE_POWERSGD)
"""The simplest come first, and win a tie."""
DEFAULT_ROWS = (GOSGD, ASYNC_DILOCO, PERSYN, NO_COMMUNICATION, *BASELINES)
"""The rows that take longest to train come first, so that the others fill the gaps."""
METHOD_NAMES = {
    "fully_sync": DDP,
    "none": NO_COMMUNICATION,
    "gosgd": GOSGD,
    "persyn": PERSYN,
    "async_diloco": ASYNC_DILOCO,
    "diloco": "DiLoCo",
    "easgd": "EASGD",
    "downpour": "Downpour",
    "matrix": "Mixing matrix",
    "p2p": "Peer-to-peer",
    "balanced_sync": "DDP (balanced)",
}
_POINTS_PER_CURVE = 10
_CLEARLY_MORE_STEPS = 1.25


def select_rows(methods: Sequence[str], option: str = "--methods") -> list[str]:
    """Return the rows that an option names. Case, spaces and punctuation do not matter."""

    def simplified(name: str) -> str:
        return re.sub(r"[\W_]", "", name.lower())

    rows = {method: METHOD_NAMES.get(method, method) for method in METHODS.names()}
    names = list(dict.fromkeys([DEFAULT, *DEFAULT_ROWS, THIS_JOB, *rows.values()]))
    known = {simplified(word): name for word, name in (rows | {name: name for name in names}).items()}
    for name in methods:
        if simplified(name) not in known:
            raise UserError(f"{option}: got {name}{suggestion(name, names)}, expected some of {', '.join(names)}")
    return list(dict.fromkeys(known[simplified(name)] for name in methods)) or [DEFAULT]


def duration_settings(job: RunConfig, steps: int, scales_schedule: bool = True) -> Settings:
    """Return the settings with which a job takes these steps, and its schedule and evaluations shrink in proportion."""
    scale = steps / (job.train.steps or steps)
    interval = max(1, round(job.run.eval_every * scale) if job.train.monitor else steps // _POINTS_PER_CURVE)
    settings: Settings = {
        "train.steps": steps,
        "run.eval_every": interval,
        "run.log_every": min(job.run.log_every, interval),
    }
    if scales_schedule and isinstance(schedule := getattr(job.optimizer, "schedule", None), ScheduleConfig):
        for key in ("warmup", "every", "milestones"):
            given = getattr(schedule, key, None)
            values = given if isinstance(given, list) else [given]
            scaled = [math.ceil(value * scale) if isinstance(value, int) else value for value in values]
            if scaled != values:
                settings[f"optimizer.schedule.{key}"] = scaled if isinstance(given, list) else scaled[0]
    return settings


@dataclass(frozen=True)
class Row:
    """A method with its settings, and a budget. N steps are expected to take `warmup_s` + N x `step_s`.

    Attributes:
        method: the name of its row at equal time.
        settings: how the job would run on the cluster.
        batches: a baseline's batch per step, in multiples of one GPU's in the job; 0 for other rows.
        accumulation: how many of the job's steps each GPU computes for one update.
        shortcut: settings that compute the same updates, but take their time from the prediction.
        sent_bytes: a node's predicted bytes to other nodes per step, which a run with a `shortcut` does not count.
        same_rank_share: the share of its time that PowerSGD needs if the wider real model gets no higher rank.
    """

    method: str
    settings: Settings
    budget_s: float
    step_s: float
    warmup_s: float = 0.0
    max_steps: float = math.inf
    batches: float = 0
    accumulation: int = 1
    shortcut: Settings = field(default_factory=dict)
    sent_bytes: float = 0.0
    same_rank_share: float = 1.0

    @property
    def steps(self) -> int:
        return int(max(1, min(self.max_steps, (self.budget_s - self.warmup_s) / self.step_s + 1e-6)))

    @property
    def planned_s(self) -> float:
        return self.steps * float(self.shortcut.get("simulate.step_time", self.step_s))

    @property
    def is_baseline(self) -> bool:
        """Whether the user can train like this without gosgd."""
        return self.batches > 0

    @property
    def is_alone(self) -> bool:
        """Whether the row uses only one GPU or one node."""
        return self.method.startswith((ONE_GPU, ONE_NODE))

    @property
    def is_control(self) -> bool:
        return self.settings["exchange"]["method"] == "none" and not self.is_baseline

    @property
    def powersgd(self) -> Settings:
        """The options of the row's PowerSGD hook, if it has one."""
        compress = self.settings["exchange"].get("compress")
        return compress if isinstance(compress, dict) and compress.get("name") == "powersgd" else {}

    def covers(self, other: Row) -> bool:
        """Return whether this baseline has exact gradients, and at least the other's steps and batch size."""
        return not self.powersgd and self.steps >= other.steps and self.batches >= other.batches

    def outruns(self, other: Row) -> bool:
        """Return whether the other baseline cannot win, nor even tie as the simpler one."""
        return other.is_baseline and self.covers(other) and self.steps >= _CLEARLY_MORE_STEPS * other.steps

    def measured(self, seconds: float) -> Row:
        """Return the row with the step time of a run that has taken these seconds."""
        return replace(self, step_s=seconds / self.steps)


def as_overrides(settings: Settings) -> str:
    """Return the settings as a user would type them on the command line."""
    return " ".join(f"{key}={shlex.quote(dump_value(value))}" for key, value in settings.items())
