"""Warnings about weights that are not exchanged."""

from __future__ import annotations

import logging

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

CHECKED_EVERY = 100
"""Steps between two checks."""


class WeightChecks:
    """Checks the weights of one worker.

    Args:
        rank: of the worker, for messages.
    """

    def __init__(self, flat: FlatParameters, rank: int) -> None:
        self._flat = flat
        self._rank = rank

    def during_training(self) -> None:
        """Check that all trained parameters are exchanged.

        Raises:
            UserError: a parameter is trained that was frozen or did not exist at the start.
        """
        self._flat.check_complete()

    def warn_about_no_steps(self) -> None:
        """Warn that a worker leaves a job of several workers without a step."""
        _log.warning(
            "worker %d: the exchange has taken no step, so it has exchanged nothing; pass gosgd.attach() the optimizer"
            " whose step() your training loop calls, or call exchange.step() after each update",
            self._rank,
        )

    def warn_if_incomplete(self) -> None:
        """Warn at the end if a trained parameter was not exchanged. An error would lose the trained model."""
        try:
            self._flat.check_complete()
        except UserError as error:
            _log.warning("worker %d: %s", self._rank, error)
