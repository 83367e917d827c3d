"""A time limit for calls that have none, such as a lookup of a name and most operations of torch's `TCPStore`."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent import futures
from typing import TypeVar

Result = TypeVar("Result")


def call_within(seconds: float, call: Callable[[], Result], error: Exception) -> Result:
    """Return the result of a call, or raise `error` if it takes longer. The call is then left behind in its thread."""
    outcome: futures.Future[Result] = futures.Future()

    def run() -> None:
        try:
            outcome.set_result(call())
        except BaseException as raised:
            outcome.set_exception(raised)

    threading.Thread(target=run, name="gosgd-store", daemon=True).start()
    if not futures.wait([outcome], seconds).done:
        raise error
    return outcome.result()
