"""The description of one training run, and its outcome."""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
from dataclasses import dataclass
from typing import Any, NamedTuple

WORKERS = 4
LINK_STEPS = 5
"""Steps in which the slow link carries one copy of the float32 weights."""
KILLS = 9

ENGINES = {
    "ddp": "DDP",
    "averager": "PeriodicModelAverager",
    "diloco": "torchft DiLoCo",
    "gosgd": "gosgd",
}


class Scenario(NamedTuple):
    """The conditions of a run.

    Attributes:
        slowness: step time of each worker, in multiples of the shortest.
        hosts: 2 if the workers are on the two sides of the slow link.
        kills: whether a worker is killed after every tenth of the run.
    """

    title: str
    slowness: tuple[int, ...] = (1,) * WORKERS
    hosts: int = 1
    kills: bool = False


SCENARIOS = {
    "unequal": Scenario("step times 1, 1, 2, 5", slowness=(1, 1, 2, 5)),
    "slow_link": Scenario("two hosts, slow link", hosts=2),
    "equal": Scenario("equal workers, one host"),
    "killed": Scenario("a kill every tenth of the run", kills=True),
}


@dataclass(frozen=True)
class Task:
    """The text, the model and the optimizer, which are the same for all engines."""

    text: str | None
    optimizer: str
    layers: int
    width: int
    context: int
    batch: int
    warmup: int
    test_tokens: int


@dataclass(frozen=True)
class Trial:
    """One training run.

    Attributes:
        options: of the engine, such as `period` or `rho`.
        steps: length of the schedule, in steps of each worker if all are equally fast.
        step_ms: duration to which the steps of the fastest worker are padded; 0 for a run whose time is not used.
    """

    task: Task
    engine: str
    options: dict[str, Any]
    lr: float
    steps: int
    seed: int = 0
    scenario: str = "equal"
    step_ms: float = 0.0

    def but(self, **changes: Any) -> Trial:
        """Return a copy with other values."""
        return dataclasses.replace(self, **changes)

    def to_json(self) -> str:
        """Return a text that is equal for equal trials."""
        return json.dumps(dataclasses.asdict(self), sort_keys=True)

    @classmethod
    def from_json(cls, text: str) -> Trial:
        """Read the result of `to_json`."""
        fields = json.loads(text)
        return cls(**fields | {"task": Task(**fields["task"])})

    def __str__(self) -> str:
        conditions = self.scenario if self.step_ms else "unpadded"
        options = "".join(f" {name}={value}" for name, value in self.options.items())
        return f"{conditions}: {self.engine}{options} lr={self.lr:g} steps={self.steps} seed={self.seed}"


class Point(NamedTuple):
    """The held-out loss of the consensus model, at a fraction of the schedule and a time since the first step."""

    progress: float
    seconds: float
    loss: float


@dataclass(frozen=True)
class Outcome:
    """What a run has measured.

    Attributes:
        overruns: fraction of the steps whose computation took longer than their padded duration.
        stretch: time of all steps without communication, divided by their padded duration.
        rho: mean rate of the gossip workers, or None for other engines.
        kills: number of workers that were killed.
    """

    curve: list[Point]
    overruns: float
    stretch: float
    rho: float | None
    kills: int

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> Outcome:
        """Read the result of `dataclasses.asdict`."""
        return cls(**fields | {"curve": [Point(*point) for point in fields["curve"]]})

    @property
    def loss(self) -> float:
        """The final loss, which is infinite if the run has diverged."""
        final = self.curve[-1].loss
        return final if math.isfinite(final) else math.inf

    def reaches(self, target: float) -> Point | None:
        """Return where the linearly interpolated curve first has the target loss, or None if it never has."""
        if self.curve[0].loss <= target:
            return self.curve[0]
        for before, after in itertools.pairwise(self.curve):
            if after.loss <= target:
                share = (before.loss - target) / (before.loss - after.loss)
                progress = before.progress + share * (after.progress - before.progress)
                seconds = before.seconds + share * (after.seconds - before.seconds)
                return Point(progress, seconds, target)
        return None
