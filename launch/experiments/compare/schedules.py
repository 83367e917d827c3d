"""Tells from the logged learning rates whether a run has gone through the job's whole schedule."""

import itertools
import math
from typing import NamedTuple

from gosgd.launch.experiments.report.run_reader import RunData

_TOLERANCE = 0.1
"""Learning rates count as equal within this fraction of the peak."""
_STEPS_OF_SLACK = 1.5
"""A schedule may round its milestones, and a loop that steps it itself logs the rate of the next step."""
_LAST_PART = 2 / 3


class RateCurve(NamedTuple):
    """Pairs of the completed fraction of a run and the learning rate there."""

    steps: int
    points: list[tuple[float, float]]

    @classmethod
    def of(cls, run: RunData) -> RateCurve:
        steps = run.config["train.steps"]
        # A straggler logs the rate with which its step began at the position where it has ended.
        lines = max(run.workers.values(), key=lambda lines: lines[-1]["step"] if lines else 0, default=[])
        logged = [line for line in lines if line.get("learning_rate") is not None]
        return cls(steps, [((min(line["job_step"], steps) - 1) / steps, line["learning_rate"]) for line in logged])

    @property
    def ends_in_warmup(self) -> bool:
        changes = [(at, rate - last) for (_, last), (at, rate) in itertools.pairwise(self.points) if rate != last]
        return bool(changes) and all(change > 0 for _, change in changes) and changes[-1][0] >= _LAST_PART

    def follows(self, reference: RateCurve) -> bool:
        """Return whether some multiple of these rates is the reference's. Tuning and the batch size may scale them."""
        peak = max((rate for _, rate in reference.points), default=0.0)
        if not peak:
            return True
        gap = max(later - at for (at, _), (later, _) in itertools.pairwise([(0.0, 0.0), *reference.points]))
        window = _STEPS_OF_SLACK / min(self.steps, reference.steps) + gap
        least, most = 0.0, math.inf
        for progress, rate in self.points:
            nearby = [other / peak for at, other in reference.points if abs(at - progress) <= window]
            if not nearby:  # the reference has stopped early
                continue
            if not rate:
                least = math.inf if min(nearby) > _TOLERANCE else least
                continue
            least, most = max(least, (min(nearby) - _TOLERANCE) / rate), min(most, (max(nearby) + _TOLERANCE) / rate)
        return least <= most and least < math.inf
