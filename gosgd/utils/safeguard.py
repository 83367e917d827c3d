"""Keeps a failure of optional help, such as the journal or the diagnosis, from ending the job."""

from __future__ import annotations

import logging
from collections.abc import Callable

_log = logging.getLogger("gosgd")
_LONGEST_TEXT = 200


def describe_error(error: BaseException) -> str:
    """Return the type of an exception and the beginning of its text, as a part of one line."""
    text = " ".join(str(error).split())[:_LONGEST_TEXT]
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


class Safeguard:
    """A context that suppresses exceptions. It can be nested and reused, and must contain no code of the script.

    Args:
        on_failure: is called with the description of the first exception.
        applies: returns False while the job depends on the help, so that its exceptions have to be raised.
    """

    def __init__(self, on_failure: Callable[[str], None], applies: Callable[[], bool] = lambda: True) -> None:
        self._on_failure = on_failure
        self._applies = applies
        self.has_failed = False

    @classmethod
    def with_warning(cls, name: str) -> Safeguard:
        """Return a safeguard that only logs the failure of the help with a name."""
        return cls(lambda error: _log.warning("%s has failed (%s); the job continues without it", name, error))

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, Exception) or not self._applies():
            return False
        if not self.has_failed:
            self.has_failed = True
            self._on_failure(describe_error(error))
        return True
