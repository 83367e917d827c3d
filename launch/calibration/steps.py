"""Times the local steps of a running job, and derives the simulation's model of them."""

import itertools
import math
import statistics
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from gosgd.launch.calibration.peers import Peers
from gosgd.launch.calibration.stopwatch import Stamp

_COLD_STEPS = 2
"""They may compile the model, and start the data loaders."""
WARMUP_STEPS = _COLD_STEPS + 3
"""The later ones have hooks that time the backward pass, and that would lengthen a timed step."""
MIN_TIMED_STEPS, MAX_TIMED_STEPS = 5, 200
_TIMED_S = 30.0
_SAMPLES = 10_000


class _BackwardTimer:
    """Finds for how long a step produces gradients, since only then can DDP overlap its all-reduce."""

    def __init__(self, parameters: Sequence[Tensor], device: torch.device) -> None:
        self._stamps: dict[int, Stamp] = {}
        self._passes: Counter[int] = Counter()
        self._device = device
        self._hooks: list[RemovableHandle] = [
            parameter.register_post_accumulate_grad_hook(partial(self._on_gradient, index))  # type: ignore[no-untyped-call]
            for index, parameter in enumerate(parameters)
            if parameter.requires_grad
        ]

    def _on_gradient(self, index: int, _: Tensor) -> None:
        self._stamps[index] = Stamp(self._device)
        self._passes[index] += 1

    def end_step(self, step_start: Stamp) -> float:
        """Return the seconds from the first to the last gradient of the last pass, times the number of passes."""
        times = [stamp.since(step_start) for stamp in self._stamps.values()]
        seconds = (max(times) - min(times)) * max(self._passes.values()) if times else 0.0
        self._stamps.clear()
        self._passes.clear()
        return seconds

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()


class StepStatistics(NamedTuple):
    """A worker's steps, in the terms of `simulate`."""

    step_time: float
    jitter: float
    backward_fraction: float


class StepTimer:
    """Times equally many steps on all workers, so that the collectives of a user's loop still match.

    Args:
        fewest, most: bounds on the timed steps. Between them, the slowest worker gets about half a minute.
    """

    def __init__(self, peers: Peers, parameters: Sequence[Tensor], fewest: int, most: int) -> None:
        self._peers, self._parameters, self._device = peers, parameters, parameters[0].device
        self._fewest, self.timed_steps = fewest, most
        self._stamps: list[Stamp] = []
        self._backward_s: list[float] = []

    def end_step(self) -> bool:
        """Return whether enough steps have been timed."""
        self._stamps.append(Stamp(self._device))
        steps = len(self._stamps)
        if steps == _COLD_STEPS:
            self._backward = _BackwardTimer(self._parameters, self._device)
        elif _COLD_STEPS < steps <= WARMUP_STEPS:
            self._backward_s.append(self._backward.end_step(self._stamps[-2]))
        if steps == WARMUP_STEPS:
            self._backward.close()
            slowest_s = max(self._peers.gather(min(_durations(self._stamps))))
            self.timed_steps = max(self._fewest, min(self.timed_steps, round(_TIMED_S / slowest_s)))
            self._stamps[-1] = Stamp(self._device)  # the wait for the other workers is not part of a step
        return steps == WARMUP_STEPS + self.timed_steps

    def statistics(self, processes: int) -> StepStatistics:
        """Describe one of the worker's `processes`, whose slowest has determined the time of each step."""
        seconds = _durations(self._stamps[WARMUP_STEPS - 1 :])
        mean_s = statistics.fmean(seconds)
        jitter = math.sqrt(math.log1p(statistics.pvariance(seconds) / mean_s**2))
        backward_fraction = min(1.0, statistics.median(self._backward_s) / mean_s)
        if processes > 1:  # the simulation will take the maximum again
            slowest = np.random.default_rng(0).standard_normal((processes, _SAMPLES)).max(0)
            jitter /= float(slowest.std())
            mean_s /= float(np.exp(jitter * slowest - jitter**2 / 2).mean())
        return StepStatistics(mean_s, jitter, backward_fraction)


def _durations(stamps: Sequence[Stamp]) -> list[float]:
    return [end.since(start) for start, end in itertools.pairwise(stamps)]
