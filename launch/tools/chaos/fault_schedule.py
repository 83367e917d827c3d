"""Random schedule of faults: kills, stops, losses of several workers at once and partitions."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Literal, NamedTuple

Kind = Literal["kill", "kill_again", "kill_several", "stop", "partition"]
_JITTER = 0.3
_START_S = 0.2
"""Approximate time from the start of a worker process to its first step."""


class Fault(NamedTuple):
    """One fault of a schedule.

    Attributes:
        at_s: seconds after the start of the schedule.
        kind: `kill`: SIGKILL; `kill_again`: SIGKILL, also to the next process; `kill_several`: several workers at once;
            `stop`: SIGSTOP, later SIGCONT; `partition`: victims and other workers do not reach each other.
        for_s: length of a stop or a partition; for `kill_again` the age at which the next process is killed.
    """

    at_s: float
    kind: Kind
    victims: tuple[int, ...]
    for_s: float = 0.0


@dataclass(frozen=True)
class FaultRates:
    """Seconds between faults of each kind, 0 for none, and their length.

    Attributes:
        again: share of the kills after which the next process is also killed while it joins.
        several: number of workers that are killed at once every `several_every` seconds.
        partition_share: share of the workers that a partition cuts off.
        seed: of victims and times.
    """

    kill_every: float = 0.0
    stop_every: float = 0.0
    stop_for: float = 5.0
    partition_every: float = 0.0
    partition_for: float = 5.0
    several_every: float = 0.0
    several: int = 2
    again: float = 0.1
    partition_share: float = 0.5
    seed: int = 0

    def schedule(self, workers: int, duration_s: float) -> list[Fault]:
        """Faults in the order of time; each is shifted at random by up to 30 % of its period."""
        generator = random.Random(repr((self.seed, workers, duration_s)))
        found: list[Fault] = []

        def turns(every: float) -> list[float]:
            count = int(duration_s / every + 0.5) if every else 0
            return [(turn + 0.5 + generator.uniform(-_JITTER, _JITTER)) * every for turn in range(count)]

        for at in turns(self.kill_every):
            victim, again = (generator.randrange(workers),), generator.random() < self.again
            delay = generator.uniform(0, _START_S)
            found.append(Fault(at, "kill_again", victim, delay) if again else Fault(at, "kill", victim))
        for at in turns(self.stop_every):
            found.append(Fault(at, "stop", (generator.randrange(workers),), self.stop_for))
        for at in turns(self.several_every):
            lost = generator.sample(range(workers), min(self.several, workers - 1))
            found.append(Fault(at, "kill_several", tuple(sorted(lost))))
        for at in turns(self.partition_every):
            cut = generator.sample(range(workers), max(1, min(workers - 1, round(self.partition_share * workers))))
            found.append(Fault(at, "partition", tuple(sorted(cut)), self.partition_for))
        return sorted(fault for fault in found if fault.at_s <= duration_s)
