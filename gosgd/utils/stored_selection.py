"""Lets optimizers, methods and regularizers select the layers that they selected when a stored run began."""

import contextlib
from collections.abc import Iterator

_OBSERVES_SINCE = 15
"""The first version of the run directory whose jobs find the output heads in a forward pass."""
_first_versions = [_OBSERVES_SINCE]


@contextlib.contextmanager
def selection_of_run(first_version: int) -> Iterator[None]:
    """A context, because the user's code builds such objects too."""
    _first_versions.append(first_version)
    try:
        yield
    finally:
        _first_versions.pop()


def selects_by_order() -> bool:
    """Return whether the current run takes a model's last layer for its only output head."""
    return _first_versions[-1] < _OBSERVES_SINCE
