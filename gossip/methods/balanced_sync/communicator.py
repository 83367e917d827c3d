"""NCCL's communicator of a group, with the thread that aborts it.

A kernel of NCCL waits for a dead peer without end. So does every thread that then waits for the device, and the
training thread may do so anywhere: in `cudaFree` when memory is short, or in `.item()`. Only another thread can abort.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

_WATCH_S = 0.25
_SETTINGS = {"TORCH_NCCL_BLOCKING_WAIT": "1", "TORCH_NCCL_NAN_CHECK": "0"}
"""The first one starts no watchdog of torch. After an error, that would sleep for a minute with a lock that operations
need, and then end the process or abort the communicator, after which a failed operation reports success. The second
one allows gradients that have overflowed in float16."""


class Communicator:
    """The NCCL backend of one member.

    Args:
        pg_options: as for `init_process_group`; see `nccl_options`.
        must_abort: is called often in the watching thread. It must not use the device, whose calls may block.

    Attributes:
        backend: torch's `ProcessGroupNCCL`.
    """

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        device: torch.device,
        timeout_s: float,
        pg_options: Any,
        must_abort: Callable[[], bool],
    ) -> None:
        self._device = device
        self._must_abort = must_abort
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._watch, name="gosgd-nccl-watcher", daemon=True)
        nccl: Any = dist.ProcessGroupNCCL
        options = nccl_options(nccl.Options(), pg_options)
        options._timeout = timedelta(seconds=2 * timeout_s)
        # These two are read once in a process. NCCL would otherwise connect further in a later operation, and block.
        os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(round(timeout_s)))
        os.environ.setdefault("NCCL_RUNTIME_CONNECT", "0")
        with _environment(_SETTINGS):  # the constructor reads them
            self.backend = nccl(store, rank, size, options)
        torch.cuda.empty_cache()  # NCCL's buffers are outside torch's cache, which may have taken all memory by now

    def connect(self) -> Any:
        """Begin the first operation, and return its work. NCCL connects in it, which blocks the calling thread."""
        try:
            self._first_sum = torch.zeros(1, device=self._device)  # its kernel may write to it until the abort
            return self.backend.allreduce([self._first_sum])
        finally:
            self._watcher.start()  # until now torch has held a lock that `abort` needs

    def _watch(self) -> None:
        try:
            while not self._closed.wait(_WATCH_S) and not self._must_abort():
                pass
        finally:
            self.backend.abort()

    def close(self) -> None:
        """Abort the communicator. If it is still connecting, that happens afterwards and is not waited for."""
        self._closed.set()
        if self._watcher.is_alive():
            self._watcher.join()


def nccl_options(options: Any, given: Any) -> Any:
    """Prepare new options of NCCL for a group that can be given up, and return them.

    Of a user's options they take those that only tune streams and kernels. The others would undo the abort: `blocking`
    forbids it, and `split_from` needs all ranks of another group. The user's object may serve several groups.
    """
    options.config.blocking = 0  # NCCL can abort a communicator at any time only in this mode
    if isinstance(given, type(options)):
        options.is_high_priority_stream = given.is_high_priority_stream
        for name in ("cga_cluster_size", "min_ctas", "max_ctas"):
            setattr(options.config, name, getattr(given.config, name))
    return options


@contextlib.contextmanager
def _environment(settings: Mapping[str, str]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in settings}
    os.environ.update(settings)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
