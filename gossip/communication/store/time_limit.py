"""Adds a timeout to blocking calls that lack one, such as DNS lookups and most `TCPStore` operations."""

import threading
from collections.abc import Callable
from concurrent import futures


def call_with_timeout[Result](seconds: float, call: Callable[[], Result], error: Exception) -> Result:
    """Return `call()`, or raise `error` on timeout. A timed-out call keeps running in a daemon thread."""
    future: futures.Future[Result] = futures.Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as raised:
            future.set_exception(raised)

    threading.Thread(target=run, name="gosgd-store", daemon=True).start()
    if not futures.wait([future], seconds).done:
        raise error
    return future.result()
