"""A table of the exchange methods and their options, for the contract tests that every method must pass."""

import pytest

OPTIONS = {
    "none": {},
    "fully_sync": {},
    "persyn": {"tau": 3},
    "gosgd": {"rho": 0.5},
    "async_diloco": {"period": 3},
    "p2p": {},
    "easgd": {"tau": 3},
    "easgd_async": {"tau": 3, "mode": "async"},
    "downpour": {"n_fetch": 3, "n_push": 2},
}
EVERY = pytest.mark.parametrize("method", OPTIONS)

CENTRAL = [method for method in OPTIONS if method.startswith(("easgd", "downpour"))]
"""The methods with a central variable on a server, which is their final model; see test_server_based.py."""


def name_of(row: str) -> str:
    """Return the method name for a key of `OPTIONS`, such as `easgd` for `easgd_async`."""
    return row.partition("_")[0] if row in CENTRAL else row
