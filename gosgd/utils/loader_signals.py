"""Keeps the workers of every `DataLoader` alive during a graceful shutdown, including those of a user's own loaders.

torchrun, SLURM and systemd signal all processes of a job, but finishing the current step needs its batch. A handler
cannot protect these processes: torch replaces it, and a spawned one spends seconds in imports before it runs any of our
code. A signal mask is inherited, so they start with the stop signals blocked. They exit when their loader does.
"""

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from multiprocessing.process import BaseProcess

from gosgd.utils.stop_signals import STOP_SIGNALS, handle_stop_signals

_LOADER_MODULES = "torch.utils.data.dataloader", "torchdata.stateful_dataloader.stateful_dataloader"
_PROCESS_EVENTS = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn", "os.fork"})


@contextlib.contextmanager
def protect_loader_workers() -> Iterator[None]:
    """Wrap `multiprocessing.Process.start`, for lack of a hook that all start methods call."""
    start = BaseProcess.start

    def start_with_signals_blocked(process: BaseProcess) -> None:
        is_loader = sys._getframe(1).f_globals.get("__name__") in _LOADER_MODULES
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            # Other processes are blocked at first too, because they may start the fork server that loaders use.
            vars(process)["run"] = partial(_run_loader if is_loader else _run_with_mask, process.run, mask)
            start(process)
        finally:
            vars(process).pop("run", None)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    BaseProcess.start = start_with_signals_blocked  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        BaseProcess.start = start  # type: ignore[method-assign]


def _run_loader(run: Callable[[], None], mask: Iterable[int]) -> None:
    def unblock_before_new_process(event: str, arguments: object) -> None:
        """A program such as ffmpeg would inherit the mask, and the data set could not terminate it."""
        if event in _PROCESS_EVENTS and threading.current_thread() is threading.main_thread():
            handle_stop_signals(lambda *_: None)  # torch has installed its handler by now
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    sys.addaudithook(unblock_before_new_process)
    run()


def _run_with_mask(run: Callable[[], None], mask: Iterable[int]) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    run()
