"""An NCCL communicator with a watchdog thread that can abort it.

An NCCL kernel waits forever for a failed peer, which blocks any thread that synchronizes with the device. The training
thread can do that anywhere, such as in `.item()` or in `cudaFree` under memory pressure, so another thread must abort.
"""

import contextlib
import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

_WATCHDOG_POLL_S = 0.25
_NCCL_ENV = {"TORCH_NCCL_BLOCKING_WAIT": "1", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "TORCH_NCCL_NAN_CHECK": "0"}
"""Blocking wait disables PyTorch's watchdog. After an error, that watchdog would sleep for a minute holding a lock that
collectives need, then kill the process or abort the communicator, which makes failed operations report success. Even
without it, torch 2.16 kills the process at the next launch, unless error handling is off. The NaN check is disabled to
allow float16 gradient overflow."""
_LAUNCH_FAILURE = re.compile(r"NCCL (communicator was aborted|operation timed out|Async Error|\w+ failed)")


class Communicator:
    """Owns one worker's `ProcessGroupNCCL` and its watchdog thread.

    Args:
        pg_options: as for `init_process_group`; see `nccl_options`.
        must_abort: polled by the watchdog thread. It must not make CUDA calls, which may block.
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
        self.is_aborted = False
        self._watchdog = threading.Thread(target=self._run_watchdog, name="gosgd-nccl-watcher", daemon=True)
        options = nccl_options(dist.ProcessGroupNCCL.Options(), pg_options)
        options._timeout = timedelta(seconds=2 * timeout_s)
        if hasattr(options, "lazy_init"):  # or the constructor would connect, before anyone forwards the store's keys
            options.lazy_init = True
        # Set an NCCL timeout, and connect eagerly so that no later collective blocks to connect. These variables are
        # read only once per process.
        os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(round(timeout_s)))
        os.environ.setdefault("NCCL_RUNTIME_CONNECT", "0")
        with _temporary_env(_NCCL_ENV):  # `ProcessGroupNCCL` reads these variables in its constructor
            self.backend = create_nccl_backend(store, rank, size, options, device)
        torch.cuda.empty_cache()  # NCCL allocates outside the caching allocator, which may hold all GPU memory

    def connect(self) -> Any:
        """Launch a warm-up all-reduce and return its `Work`. This blocks while NCCL connects."""
        try:
            self._warmup_tensor = torch.zeros(1, device=self._device)  # kept alive while the kernel may write to it
            return self.backend.allreduce([self._warmup_tensor])
        finally:
            self._watchdog.start()  # not earlier: while connecting, PyTorch holds a lock that `abort` needs

    def _run_watchdog(self) -> None:
        try:
            while not self._closed.wait(_WATCHDOG_POLL_S) and not self._must_abort():
                pass
        finally:
            self.is_aborted = True
            self.backend.abort()

    def close(self) -> None:
        """Abort the communicator. If it is still connecting, return at once; the watchdog aborts it afterwards."""
        self._closed.set()
        if self._watchdog.is_alive():
            self._watchdog.join()


def create_nccl_backend(store: Any, rank: int, size: int, options: Any, device: torch.device) -> Any:
    """Create a `ProcessGroupNCCL` for a GPU.

    In torch 2.16 that name refers to a rewritten class, which is bound to one GPU when it is constructed. Its default
    is the GPU with the index `rank`, which is wrong in a subgroup and after a worker has dropped out.
    """
    nccl: Any = dist.ProcessGroupNCCL
    is_rewritten = nccl is getattr(dist, "ProcessGroupNCCL2", None)
    return nccl(store, rank, size, options, device) if is_rewritten else nccl(store, rank, size, options)


@contextlib.contextmanager
def launch_failures_as_dist_errors() -> Iterator[None]:
    """Tell a broken communicator from wrong arguments. torch 2.16 raises a plain `RuntimeError` for both."""
    try:
        yield
    except RuntimeError as error:
        if _LAUNCH_FAILURE.match(str(error)):
            raise dist.DistBackendError(str(error)) from error
        raise


def nccl_options(options: Any, user_options: Any) -> Any:
    """Configure fresh NCCL options for an abortable process group, and return them.

    Only the encryption key, the network and the tuning are copied from the user's options: `blocking` would prevent
    aborts, and `split_from` needs all ranks of another group. The user's object is not modified, because several groups
    may share it.
    """
    options.config.blocking = 0  # only a non-blocking communicator can be aborted at any time
    if isinstance(user_options, type(options)):
        options.is_high_priority_stream = user_options.is_high_priority_stream
        if (key := getattr(user_options, "encryption_psk", None)) is not None:  # from torch 2.16
            options.encryption_psk = key
        if network_name := getattr(user_options.config, "net_name", None):
            options.config.net_name = network_name
        for name in ("cga_cluster_size", "min_ctas", "max_ctas"):
            setattr(options.config, name, getattr(user_options.config, name))
    return options


@contextlib.contextmanager
def _temporary_env(settings: Mapping[str, str]) -> Iterator[None]:
    saved_values = {name: os.environ.get(name) for name in settings}
    os.environ.update(settings)
    try:
        yield
    finally:
        for name, value in saved_values.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
