"""Checks whether a consensus error has reached its stationary value."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.launch.consensus.curve import Curve, second_half_start

_TOLERANCE = 0.02
"""Relative change within the second half of the steps that still counts as stationary."""
_ROUNDING_ERROR = 1e-6


def has_converged(curve: Curve, settings: ConsensusSimConfig) -> bool:
    """Return whether the error is stationary over the second half of the run, up to the tolerance or the noise."""
    if curve.level < _ROUNDING_ERROR * settings.dimension * settings.variance:
        return True
    second_half = curve.steps >= second_half_start(settings)
    steps = curve.steps[second_half]
    errors = (curve.mean if curve.theory is None else curve.theory)[second_half]
    period = (settings.workers if settings.clock == "tick" else 1) / (curve.case.rho or 1)
    periods = int(settings.steps / 4 / period)
    if periods == 0:
        return False
    # The error is a sawtooth, so compare whole periods. The Hann window also smooths out a periodic topology.
    length = max(1, round(periods * period / (steps[1] - steps[0])))
    window = np.hanning(length + 1)[:-1] if min(periods, length) > 1 else None
    change = np.average(errors[-length:], weights=window) - np.average(errors[:length], weights=window)
    # All repeats and the theoretical curve share one random topology sequence, so estimate its noise over time.
    smoothing = np.hanning(min(length, round(4 * period)) + 2)[1:-1]
    noise = _detrended_std(np.convolve(errors, smoothing / smoothing.sum(), "valid"))
    if curve.theory is None:
        noise = max(noise, _detrended_std(errors) if curve.sem is None else curve.sem[second_half].mean())
    return bool(abs(change) <= max(_TOLERANCE * errors.mean(), 2 * noise))


def _detrended_std(values: NDArray[np.float64]) -> float:
    """Return the standard deviation around a linear trend."""
    positions = np.arange(len(values))
    return float(np.std(values - np.polyval(np.polyfit(positions, values, 1), positions)))
