"""Prevents an exception in an optional feature, such as the journal or diagnostics, from crashing the job."""

import logging
from collections.abc import Callable

_log = logging.getLogger("gosgd")
_MAX_MESSAGE_LENGTH = 200


def describe_error(error: BaseException) -> str:
    """Format an exception as a single line with its type and truncated message."""
    text = " ".join(str(error).split())[:_MAX_MESSAGE_LENGTH]
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


class Safeguard:
    """Reusable, nestable context manager that suppresses exceptions. It must not wrap code from the user's script.

    Args:
        on_failure: called with a description of the first exception.
        applies: returns False while the job depends on the guarded feature, in which case exceptions propagate.
    """

    def __init__(self, on_failure: Callable[[str], None], applies: Callable[[], bool] = lambda: True) -> None:
        self._on_failure = on_failure
        self._applies = applies
        self.has_failed = False

    @classmethod
    def with_warning(cls, name: str) -> Safeguard:
        """Return a safeguard that logs a warning when the named feature fails."""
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
