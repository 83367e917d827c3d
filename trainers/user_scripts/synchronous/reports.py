"""What the members tell each other with every commit, and the account of the job that follows from it."""

from __future__ import annotations

import struct
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from statistics import median
from typing import NamedTuple

_COMPARED_STEPS = 3
_LINK_STEPS, _LINK_S = 20, 10.0
"""The steps and the seconds after which the time of the all-reduce is judged."""


class Report(NamedTuple):
    """All fields travel as float64.

    Attributes:
        seconds: of the member's own work since the last sum; 0 if they say nothing about its speed.
        drawn: see `DividedPass.drawn`.
        checksum: of the samples of all ranks as the member sees them; 0 if no batch is to be cut now.
        largest: see `DivisionBySamples.largest`.
        movement: of some of its weights in the last update, if batches are cut; otherwise 0.
        objects: whether it has found a reason for equal parts.
        applicant, generation: a process that has caught up; the rank is -1 if there is none.
        stops: whether it has got a stop signal.
    """

    seconds: float = 0.0
    drawn: float = 0.0
    checksum: float = 0.0
    largest: float = 0.0
    movement: float = 0.0
    objects: float = 0.0
    applicant: float = -1.0
    generation: float = 0.0
    stops: float = 0.0

    def encode(self) -> bytes:
        return _LAYOUT.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Report:
        return cls(*_LAYOUT.unpack(data))


_LAYOUT = struct.Struct(f"<{len(Report._fields)}d")


class _UsualTime:
    """Estimates the time of a rank for the script's own batch, from its time for another one.

    A part of a step takes equally long for any batch. The steps just before and after the first cut show how much.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._before: deque[float] = deque(maxlen=_COMPARED_STEPS)
        self._after: list[float] = []

    def add(self, seconds: float, fraction: float) -> None:
        """Take note of a step with a fraction of the script's own batch."""
        self.seconds = seconds / fraction
        if fraction == 1:
            self._before.append(seconds)
            self._after.clear()
        elif self._before:
            self._after = [*self._after, self.seconds][:_COMPARED_STEPS]
            self.seconds *= median(self._before) / median(self._after)


class Account:
    """The times of all ranks in the steps without an evaluation, a start or a change of the members.

    Attributes:
        deaths: of each rank.
        parts: the samples of each rank in the last step; empty if they are not known.
    """

    def __init__(self) -> None:
        self.deaths: Counter[int] = Counter()
        self.parts: dict[int, int] = {}
        self._work_s: dict[int, float] = defaultdict(float)
        self._waited_s: dict[int, float] = defaultdict(float)
        self._samples: Counter[int] = Counter()
        self._rank_steps: Counter[int] = Counter()
        self._usual: dict[int, _UsualTime] = defaultdict(_UsualTime)
        self._steps = 0
        self._seconds = self._link_s = self._torchrun_s = 0.0

    def add(self, reports: Mapping[int, Report], step_s: float, parts: Mapping[int, int], founders: int) -> None:
        """Count a step that has taken `step_s`, with the samples of each rank if they are known."""
        self.parts = dict(parts)
        if not all(one.seconds for one in reports.values()):
            return
        for rank, one in reports.items():
            self._work_s[rank] += one.seconds
            self._waited_s[rank] += max(0.0, step_s - one.seconds)
            self._samples[rank] += parts.get(rank, 0)
            self._rank_steps[rank] += 1
            usual = sum(parts.values()) / founders
            self._usual[rank].add(one.seconds, parts[rank] / usual if parts.get(rank) else 1.0)
        link_s = max(0.0, step_s - max(one.seconds for one in reports.values()))
        self._steps += 1
        self._seconds += step_s
        self._link_s += link_s
        self._torchrun_s += link_s + max(
            (one.seconds for rank, one in self._usual.items() if rank < founders), default=0.0
        )

    @property
    def link_fraction(self) -> float:
        """The part of the time in which even the slowest rank waits for the all-reduce; 0 until that is known."""
        return self._link_s / self._seconds if self._steps >= _LINK_STEPS and self._seconds >= _LINK_S else 0.0

    def figures(self, rank: int) -> dict[str, float | None]:
        """Return the entries of a rank's metrics, with the names that a YAML job has."""
        speed = self._samples[rank] / self._work_s[rank] if self._samples[rank] else None
        return {"part": self.parts.get(rank), "speed": speed, "waited_s": self._waited_s[rank]}

    def lines(self) -> list[str]:
        """Describe the job for the terminal."""
        lines = []
        for rank in sorted({*self._rank_steps, *self.deaths}):
            facts = []
            if steps := self._rank_steps[rank]:
                work_s, samples = self._work_s[rank], self._samples[rank]
                facts.append(f"{samples / work_s:,.0f} samples/s" if samples else f"{steps / work_s:,.1f} steps/s")
                facts.append(f"{samples / self._samples.total():.0%} of the samples" if samples else "an equal part")
                facts.append(f"waited {self._waited_s[rank]:.1f} s")
            deaths = self.deaths[rank]
            facts.append(f"{deaths} death{'s' * (deaths > 1)}" if deaths else "no death")
            lines.append(f"rank {rank}: {', '.join(facts)}")
        if self._steps:
            ends = "; it would have ended at the first death" if self.deaths else ""
            lines.append(
                f"{self._steps:,} timed steps took {self._seconds:.1f} s; torchrun would need about"
                f" {self._torchrun_s:.1f} s for them{ends}"
            )
        return lines
