"""Lets a request to the parameter server run while the worker trains."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

_POLL_S = 0.1


class BackgroundRequest:
    """Runs `request` in a thread. Only that thread may use the connection until `finish` has returned.

    Args:
        request: gets a function that says whether to give up, and returns whether the server has carried it out.
        on_end: gets that result in the thread that calls `finish`.
    """

    def __init__(self, request: Callable[[Callable[[], bool]], bool], on_end: Callable[[bool], None]) -> None:
        self._on_end = on_end
        self._gives_up = threading.Event()
        self._result: Future[bool] = Future()
        # An executor's thread would keep a script alive that ends while the server is down.
        threading.Thread(target=self._run, args=(request,), name="gosgd-push", daemon=True).start()

    def _run(self, request: Callable[[Callable[[], bool]], bool]) -> None:
        try:
            self._result.set_result(request(self._gives_up.is_set))
        except BaseException as error:
            self._result.set_exception(error)

    @property
    def has_ended(self) -> bool:
        return self._result.done()

    def wait(self, interrupted: Callable[[], bool]) -> None:
        """Wait for the thread. `interrupted` is polled here, because the caller's code need not be thread-safe."""
        while wait([self._result], _POLL_S).not_done:
            if interrupted():
                self._gives_up.set()

    def finish(self) -> None:
        """Report the result of a request that has ended, or raise its error."""
        self._on_end(self._result.result())
