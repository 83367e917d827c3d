"""DataLoader worker setup: the default worker count, signal handling and the user's `worker_init_fn`."""

import logging
import os
import signal
import time
import warnings
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, cast

import torch
from torch.utils.data import DataLoader, get_worker_info

from gosgd.trainers.data.batch import loader_start_method
from gosgd.trainers.data.loader_memory import collate_and_share
from gosgd.utils.stop_signals import handle_stop_signals

_SIGNAL_DEBOUNCE_S = 4.0
"""A DataLoader worker ignores SIGTERM for this long after its first signal, as systemd and torchrun may each send one.
Keep this below 5 s, after which torch uses SIGTERM to kill a hung DataLoader worker."""
_MAX_DEFAULT_WORKERS = 16
"""Cap on the default number of DataLoader workers, because each keeps two prefetched batches in shared memory."""


def default_loader_workers(cpus_per_process: int) -> int:
    """Return the number of DataLoader workers that decode image files. One CPU is left for the training process."""
    return min(_MAX_DEFAULT_WORKERS, max(1, cpus_per_process - 1))


def init_worker(worker_init_fn: Callable[[int], None] | None, dataset: Any, worker: int) -> None:
    """Keep a DataLoader worker alive during a graceful shutdown, then run the user's `worker_init_fn`.

    systemd and SLURM signal all processes of a job at once, but the training process needs its DataLoader workers to
    finish the current step. A worker therefore exits only on a later SIGTERM, which torch sends to hung workers.

    Args:
        dataset: the user's unwrapped dataset, which `worker_init_fn` expects to find in `get_worker_info().dataset`.
    """
    signal_times: list[float] = []

    def exit_on_late_sigterm(signum: int, frame: FrameType | None) -> None:
        signal_times.append(time.monotonic())
        if signum == signal.SIGTERM and signal_times[-1] - signal_times[0] > _SIGNAL_DEBOUNCE_S:
            os._exit(0)

    # Ignoring signals is safe only if the training process handles them and shuts down its DataLoader workers itself.
    if callable(signal.getsignal(signal.SIGTERM)):
        handle_stop_signals(exit_on_late_sigterm)
    if worker_init_fn is not None:
        object.__setattr__(get_worker_info(), "dataset", dataset)
        worker_init_fn(worker)


def call_in_loader_process(function: Callable[[], Any], worker_init_fn: Callable[[int], None]) -> Any:
    """Return `function()`, computed by a DataLoader worker that then exits."""
    (result,) = DataLoader(
        cast(Any, [function]),
        batch_size=None,
        num_workers=1,
        multiprocessing_context=loader_start_method(1),
        collate_fn=partial(collate_and_share, _call),
        worker_init_fn=worker_init_fn,
        generator=torch.Generator(),  # leaves the global generator untouched
    )
    return result


def _call(function: Callable[[], Any]) -> Any:
    # Each of these short-lived processes would repeat a data set's warnings, which the training loaders show once.
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    return function()
