"""Runs torch.distributed operations, and the arithmetic between them, concurrently with the training step."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future

import torch

_JOIN_TIMEOUT_S = 2.0


class BackgroundQueue:
    """Runs functions in order, each after the work that was on the current stream when it was submitted.

    gloo blocks its caller, so the functions run in a thread. NCCL only blocks the current stream, so the training
    thread launches them on a side stream. That also gives all ranks the same launch order across communicators, without
    which NCCL can deadlock.
    """

    def __init__(self, device: torch.device, in_thread: bool) -> None:
        self._device = device
        # Use a high-priority stream, so that the small kernels between transfers do not wait for the model's kernels.
        self._stream = None if device.type == "cpu" else torch.Stream(device, priority=-1)
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._error: Exception | None = None
        self._thread: threading.Thread | None = None
        if in_thread:
            # Unlike a ThreadPoolExecutor, a daemon thread lets a failed worker exit while its peer is unresponsive.
            self._thread = threading.Thread(target=self._serve, name="gosgd-overlap", daemon=True)
            self._thread.start()

    def submit(self, function: Callable[[], object]) -> Callable[[], None]:
        """Enqueue `function`. The returned callable makes the current stream wait for it, or re-raises its error."""
        ready = None if self._stream is None else torch.accelerator.current_stream(self._device).record_event()
        future: Future[torch.Event | None] = Future()

        def call() -> None:
            try:
                if self._error is not None:  # after a failure, later messages would be out of sync with the peers
                    raise self._error
                future.set_result(self._run(function, ready))
            except Exception as error:
                self._error = error
                future.set_exception(error)

        def wait() -> None:
            if (done := future.result()) is not None:
                torch.accelerator.current_stream(self._device).wait_event(done)

        if self._thread is None:
            future.set_result(self._run(function, ready))
        else:
            self._calls.put(call)
        return wait

    def _run(self, function: Callable[[], object], ready: torch.Event | None) -> torch.Event | None:
        if self._stream is None or ready is None:
            function()
            return None
        with self._stream:
            self._stream.wait_event(ready)
            function()
            return self._stream.record_event()

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            call()

    def close(self) -> None:
        """Cancel the functions that have not started, and end the thread."""
        self._error = RuntimeError("the exchange was closed with a transfer in flight")
        if self._thread is not None:
            self._calls.put(None)
            self._thread.join(_JOIN_TIMEOUT_S)  # the process aborts if gloo returns during interpreter shutdown
