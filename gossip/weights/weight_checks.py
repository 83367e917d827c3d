"""Checks that a worker exchanges what it trains."""

from __future__ import annotations

import logging

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

CHECK_INTERVAL = 100
"""Number of steps between checks that all trainable parameters are exchanged."""


class WeightChecks:
    """Reports trainable parameters that a worker does not exchange."""

    def __init__(self, flat: FlatParameters, rank: int, checks: Checks) -> None:
        self._flat = flat
        self._rank = rank
        self._checks = checks
        self._first_versions: list[int] | None = None
        self._has_failed = False

    def check_all_exchanged(self) -> None:
        """Stop the job if a parameter was added or unfrozen after the exchange was built."""
        try:
            self._flat.check_complete()
        except UserError as error:
            if not self._has_failed:
                self._has_failed = True
                self._checks.fail("unexchanged_tensors", str(error))

    def expect_steps(self) -> None:
        """Call this once the initial weights are in place, if only the steps of the exchange keep them together."""
        self._first_versions = self._versions()

    def _versions(self) -> list[int]:
        return [parameter._version for parameter in self._flat.parameters]

    def report_no_steps(self) -> None:
        """Report at shutdown that `Exchange.step()` was never called, so no weights were exchanged."""
        problem = (
            "the exchange has taken no step, so it has exchanged nothing; pass gosgd.attach() the optimizer whose"
            " step() your training loop calls, or call exchange.step() after each update"
        )
        if self._first_versions in (None, self._versions()):
            _log.warning("worker %d: %s", self._rank, problem)
        else:
            self._checks.fail("unexchanged_tensors", f"the model has been updated, but {problem}")

    def warn_if_incomplete(self) -> None:
        """Only warn at shutdown, because the script may have unfrozen or added the parameter after its last step."""
        try:
            self._flat.check_complete()
        except UserError as error:
            if not self._has_failed:
                _log.warning("worker %d: %s", self._rank, error)
