"""Checks whether a consensus error has reached its stationary value."""

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.launch.experiments.consensus.curve import Curve, second_half_start

_TOLERANCE = 0.02
"""The consensus error counts as converged if it drifts by at most this fraction over the second half of the run."""
_ROUNDING_ERROR = 1e-6


def has_converged(curve: Curve, settings: ConsensusSimConfig) -> bool:
    """Return whether the consensus error has levelled off: its drift in the run's second half is small or noise."""
    if curve.level < _ROUNDING_ERROR * settings.dimension * settings.variance:
        return True
    second_half = curve.steps >= second_half_start(settings)
    steps = curve.steps[second_half]
    errors = (curve.mean if curve.theory is None else curve.theory)[second_half]
    period = (settings.workers if settings.clock == "tick" else 1) / (curve.case.rho or 1)
    num_periods = int(settings.steps / 4 / period)
    if num_periods == 0:
        return False
    # The error is a sawtooth that drops whenever workers communicate, so average over whole communication periods.
    # The Hann window also suppresses oscillations that last longer than one period.
    window_size = max(1, round(num_periods * period / (steps[1] - steps[0])))
    window = np.hanning(window_size + 1)[:-1] if min(num_periods, window_size) > 1 else None
    error_drift = np.average(errors[-window_size:], weights=window) - np.average(errors[:window_size], weights=window)
    # All repeats use the same random graphs, so their spread understates the noise. Use the variation over time too.
    kernel = np.hanning(min(window_size, round(4 * period)) + 2)[1:-1]
    noise_std = _detrended_std(np.convolve(errors, kernel / kernel.sum(), "valid"))
    if curve.theory is None:
        noise_std = max(noise_std, _detrended_std(errors) if curve.sem is None else curve.sem[second_half].mean())
    return bool(abs(error_drift) <= max(_TOLERANCE * errors.mean(), 2 * noise_std))


def _detrended_std(values: NDArray[np.float64]) -> float:
    """Return the standard deviation around a linear trend."""
    positions = np.arange(len(values))
    return float(np.std(values - np.polyval(np.polyfit(positions, values, 1), positions)))
