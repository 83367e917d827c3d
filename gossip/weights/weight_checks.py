"""Warnings about weights that are not exchanged."""

from __future__ import annotations

import logging

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

CHECK_INTERVAL = 100
"""Number of steps between checks that all trainable parameters are exchanged."""


class WeightChecks:
    """Reports trainable parameters that a worker does not exchange."""

    def __init__(self, flat: FlatParameters, rank: int) -> None:
        self._flat = flat
        self._rank = rank

    def check_all_exchanged(self) -> None:
        """Raise `UserError` if a parameter was added or unfrozen after the exchange was built."""
        self._flat.check_complete()

    def warn_about_no_steps(self) -> None:
        """Warn at shutdown that `Exchange.step()` was never called, so no weights were exchanged."""
        _log.warning(
            "worker %d: the exchange has taken no step, so it has exchanged nothing; pass gosgd.attach() the optimizer"
            " whose step() your training loop calls, or call exchange.step() after each update",
            self._rank,
        )

    def warn_if_incomplete(self) -> None:
        """Warn at shutdown if a trainable parameter was not exchanged. Raising here would lose the trained model."""
        try:
            self._flat.check_complete()
        except UserError as error:
            _log.warning("worker %d: %s", self._rank, error)
