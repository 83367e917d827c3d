"""Runs torch.distributed operations, and the arithmetic between them, concurrently with the training step."""

import contextlib
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial

import torch
from torch.utils._pytree import tree_leaves

from gosgd.gossip.runtime.devices.transfer_pipeline import ChunkTransfer, Finish, Scratch, TransferPipeline

_JOIN_TIMEOUT_S = 2.0
_Done = Future[torch.Event | None]


def use_on_current_stream(tensors: object) -> None:
    """Keep the caching allocator from reusing these nested tensors before the current stream is done with them."""
    for tensor in tree_leaves(tensors):
        if isinstance(tensor, torch.Tensor) and not tensor.is_cpu and tensor.numel():
            tensor.record_stream(torch.accelerator.current_stream(tensor.device))


class _SerialThread:
    """Runs functions in order.

    Unlike a ThreadPoolExecutor, a daemon thread lets a failed worker exit while its peer is unresponsive.
    """

    def __init__(self) -> None:
        self.calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name="gosgd-overlap", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while (call := self.calls.get()) is not None:
            call()

    def close(self) -> None:
        self.calls.put(None)
        self._thread.join(_JOIN_TIMEOUT_S)  # the process aborts if gloo returns during interpreter shutdown


class BackgroundQueue:
    """Runs a `TransferPipeline`. Each chunk starts after the work that was on the current stream when it was submitted.

    gloo blocks its caller, so one thread starts the chunks and another waits for them. NCCL only blocks the current
    stream, so the training thread launches them on a side stream. That also gives all ranks the same launch order
    across communicators, without which NCCL can deadlock.

    Args:
        pipelined: if False, each chunk is finished before the next one starts.
    """

    def __init__(self, device: torch.device, in_thread: bool, pipelined: bool = True) -> None:
        self._device = device
        # Use a high-priority stream, so that the small kernels between transfers do not wait for the model's kernels.
        self._stream = None if device.type == "cpu" else torch.Stream(device, priority=-1)
        self._pipeline = TransferPipeline()
        self._error: Exception | None = None
        self._starter = _SerialThread() if in_thread else None
        self._finisher = _SerialThread() if in_thread and pipelined else None
        self._is_pipelined = pipelined

    def submit(self, function: Callable[[], object]) -> Callable[[], None]:
        """Enqueue a function that must return before later chunks start. The result is that of `transfer`."""

        def call(_: Scratch) -> Finish:
            function()
            return lambda: None

        return self.transfer(call)

    def transfer(self, chunk: ChunkTransfer) -> Callable[[], None]:
        """Enqueue a chunk. The result makes the current stream wait for it and all earlier ones, or raises an error."""
        ready = None if self._stream is None else torch.accelerator.current_stream(self._device).record_event()
        future: _Done = Future()

        def start() -> None:
            with self._reporting_to(future):
                self._pipeline.start(partial(self._start, chunk, ready, future))
                if not self._is_pipelined:
                    self._pipeline.finish_all()

        def wait() -> None:
            if not future.done():
                self.flush()
            if (done := future.result()) is not None:
                torch.accelerator.current_stream(self._device).wait_event(done)

        if self._starter is None:
            start()
        else:
            self._starter.calls.put(start)
        return wait

    def flush(self) -> None:
        """Launch the arithmetic of the last chunks on the side stream. The threads need no such call."""
        if self._starter is None:
            self._pipeline.finish_all()

    def _start(self, chunk: ChunkTransfer, ready: torch.Event | None, future: _Done, scratch: Scratch) -> Finish:
        self._raise_earlier_error()  # after a failure, later messages would be out of sync with the peers
        with self._side_stream():
            if self._stream is not None and ready is not None:
                self._stream.wait_event(ready)
            finish = partial(self._finish, chunk(scratch), future)
        if self._finisher is None:
            return finish
        self._finisher.calls.put(finish)
        return future.result

    def _finish(self, finish: Finish, future: _Done) -> None:
        with self._reporting_to(future), self._side_stream():
            finish()
            self._raise_earlier_error()
            future.set_result(None if self._stream is None else self._stream.record_event())

    def _side_stream(self) -> contextlib.AbstractContextManager[object]:
        if self._stream is None:
            return contextlib.nullcontext()
        # A stream object stores the stream to return to, so two threads must not enter the same object.
        stream = self._stream
        return torch.Stream(
            stream_id=stream.stream_id, device_index=stream.device_index, device_type=stream.device_type
        )

    def _raise_earlier_error(self) -> None:
        if self._error is not None:
            raise self._error

    @contextlib.contextmanager
    def _reporting_to(self, future: _Done) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._error = self._error or error
            future.set_exception(self._error)
            if self._starter is None:
                raise

    def close(self) -> None:
        """Cancel the chunks that have not started, and end the threads."""
        self._error = RuntimeError("the exchange was closed with a transfer in flight")
        for thread in filter(None, (self._starter, self._finisher)):
            thread.close()
