"""A background thread in each worker process that reports the main thread's state to the supervisor.

It samples the stack once or twice per second, not on every step. If native code holds the GIL, the reports stop and the
supervisor requests a dump from `faulthandler`, which also records the stack after a segmentation fault.
"""

import faulthandler
import os
import re
import signal
import socket
import sys
import threading
import time
import traceback
from collections import Counter, deque
from pathlib import Path
from types import FrameType
from typing import Any

import torch

from gosgd.configs.user_code_location import CodeOrigin, code_origin
from gosgd.gossip.communication.store.relayed_store import supervised_hosts
from gosgd.gossip.communication.transports.transfer_progress import TrafficMeter
from gosgd.gossip.runtime.job import Job
from gosgd.launch.diagnosis.flight_recorder import FlightRecorder
from gosgd.launch.diagnosis.patience import HangTimeouts
from gosgd.launch.diagnosis.rank_state import DUMP_SIGNAL, Activity, DiagnosisFiles, ProcessReport, RankState
from gosgd.launch.diagnosis.stacks import (
    Stack,
    capture_stack,
    current_stacks,
    find_user_location,
    format_stack,
    source_line,
    strip_loader_parent_frames,
    typical_stack,
)
from gosgd.launch.diagnosis.waits import Wait
from gosgd.utils.stop_signals import STOP_SIGNALS

_STALL_SAMPLE_FRACTION = 0.9
"""A thread is stalled if this fraction of its stack samples is identical. Below 1 so that polling loops count too."""
_SLOW_FUNCTION_PATTERN = re.compile(
    r"(^|_)(eval|evaluate|evaluation|validate|validation|save|compile|find_and_load)(_|$)"
)
_CHECKPOINT_LIB = "/torch/distributed/checkpoint/"
_COMPILER_FILES = ("/torch/_dynamo/convert_frame.py", "/torch/_inductor/compile_fx.py")
_GPU_SYNC_PATTERN = re.compile(r"""\.(item|cpu|tolist|synchronize)\(|\.to\(["']cpu""")
_DATALOADER_FILE = "/torch/utils/data/dataloader.py"
_C10D_FILE = "/torch/distributed/distributed_c10d.py"


class Reporter:
    """Samples the main thread's stack in the background and writes it to a file, so the launcher can detect hangs."""

    def __init__(self, job: Job) -> None:
        index, group_size = (0, 1) if job.shard is None else (job.shard.index, job.shard.count)
        self._files = DiagnosisFiles(job.directory)
        self._worker_rank, self._group_size = job.rank, group_size
        self._base_state = RankState(rank=job.rank * group_size + index, pid=os.getpid(), host=_describe_host(job))
        self._timeouts = HangTimeouts.from_environment()
        self._cwd = Path.cwd()
        self._main_thread_id = threading.get_ident()
        self._samples: deque[Stack] = deque(
            maxlen=round(self._timeouts.stall_timeout_s / self._timeouts.sample_interval_s)
        )
        self._progress: tuple[int, ...] = ()
        self._wait_and_start_time: tuple[Wait | None, float] = None, 0.0
        self._traffic: TrafficMeter | None = None
        self._flight_recorder = FlightRecorder()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._run, name="gosgd-reporter", daemon=True)
        # `faulthandler` gets its own file, because stderr is redirected while a restarted script catches up.
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND
        self._dump = os.open(self._files.dump(self._base_state.rank), flags, 0o600)

    def start(self) -> None:
        """Enable `faulthandler` and start the reporter thread, which runs until the process exits."""
        faulthandler.enable(self._dump)
        faulthandler.register(DUMP_SIGNAL, self._dump)
        os.register_at_fork(after_in_child=self._after_fork_in_child)
        # Block stop signals in the new thread, which inherits this mask, so that they go to the main thread.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        self._thread.start()
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        self._write(self._base_state.model_copy(update={"time": time.monotonic()}), stacks="")

    def _after_fork_in_child(self) -> None:
        """Set up stack dumps in a forked child, where only the current thread is safe to dump."""
        faulthandler.register(DUMP_SIGNAL, self._dump, all_threads=False)
        stack = capture_stack(sys._getframe())
        is_from_loader = any(frame.file.endswith(_DATALOADER_FILE) and frame.function == "__init__" for frame in stack)
        if is_from_loader and strip_loader_parent_frames(stack) == stack:  # exclude children of a DataLoader worker
            faulthandler.disable()
            sys.setprofile(self._reenable_faulthandler)

    def _reenable_faulthandler(self, frame: FrameType, event: str, function: Any) -> None:
        """Re-enable `faulthandler` after a DataLoader worker installs torch's SIGSEGV handler, which omits stacks."""
        if event == "c_return" and function.__name__ == "_set_worker_signal_handlers":
            sys.setprofile(None)
            faulthandler.enable(self._dump)

    def record_exception(self, error: BaseException, step: object) -> None:
        """Record this process's fatal exception, so that the supervisor can detect a repeat after a restart."""
        frames = [(frame.filename, frame.lineno) for frame in traceback.extract_tb(error.__traceback__)]
        user_frames = [frame for frame in frames if code_origin(frame[0]) is CodeOrigin.USER]
        self._files.write_error(self._worker_rank, f"{type(error).__name__} at {user_frames} in step {step}")

    def _run(self) -> None:
        while True:
            has_progressed = len(self._samples) == 1
            time.sleep(self._timeouts.sample_interval_s * (2 if has_progressed else 1))
            self.report()

    def report(self) -> None:
        """Sample the main thread's stack, and write this process's state to a file for the supervisor."""
        with self._lock:
            state = self._base_state.model_copy()
            state.time = time.monotonic()
            self._add_progress(state)
            if state.progress != self._progress:
                self._progress = state.progress
                self._samples.clear()
            self._samples.append(current_stacks().get(self._watched_thread_id(), ()))
            self._add_activity(state)
            if state.wait is None or state.wait != self._wait_and_start_time[0] or len(self._samples) == 1:
                self._wait_and_start_time = state.wait, state.time
            state.is_still |= state.time - self._wait_and_start_time[1] >= self._timeouts.stall_timeout_s
            self._add_traffic(state)
            self._write(state, self._format_all_stacks() if len(self._samples) > 2 else "")

    def _add_traffic(self, state: RankState) -> None:
        if state.wait is None or not state.host:
            self._traffic = None
        else:
            self._traffic = self._traffic or TrafficMeter()
            state.transferred_bytes = self._traffic.total_bytes()

    def _write(self, state: RankState, stacks: str) -> None:
        thread_id = self._thread.native_id or 0
        report = ProcessReport(
            state=state, worker=self._worker_rank, group_size=self._group_size, thread=thread_id, stacks=stacks
        )
        self._files.write_report(report)

    def _watched_thread_id(self) -> int:
        """Return the main thread's ID or, once it has exited, the ID of a non-daemon thread that is still running."""
        if threading.main_thread().is_alive():
            return self._main_thread_id
        live_thread_ids = (thread.ident for thread in threading.enumerate() if not thread.daemon and thread.is_alive())
        return next(live_thread_ids, None) or self._main_thread_id

    def _add_progress(self, state: RankState) -> None:
        """Hook for subclasses to add step counters to `state`. The built-in trainer shares its counters elsewhere."""

    def _add_activity(self, state: RankState) -> None:
        stack = self._samples[-1]
        self._add_wait(state, stack)
        if state.wait is not None:
            state.activity = Activity.WAITS
        elif _is_in_compiler(stack):
            state.activity = Activity.COMPILES
        else:
            if self._wait_and_start_time[0] is not None:  # a wait just ended; its stacks would look like a stall
                self._samples.clear()
                self._samples.append(stack)
            stack, sample_count = Counter(self._samples).most_common(1)[0]
            state.is_still = sample_count >= _STALL_SAMPLE_FRACTION * (self._samples.maxlen or 0)
            state.activity = self._classify_stall(stack) if state.is_still else Activity.WORKS
            stack = stack if state.is_still else typical_stack(self._samples)
        state.place = find_user_location(stack, self._cwd)

    def _add_wait(self, state: RankState, stack: Stack) -> None:
        self._add_pending_collective(state, stack)
        if state.wait is None and all(map(_is_in_exchange, list(self._samples)[-3:])):
            state.wait = Wait("")

    def _add_pending_collective(self, state: RankState, stack: Stack) -> None:
        # A healthy DDP worker is nearly always in the same backward pass, and a full dump holds the GIL for long.
        if self._flight_recorder.has_advanced() or len(self._samples) < 2 or stack != self._samples[-2] or not stack:
            return
        in_blocking_call = stack[-1].file.endswith(_C10D_FILE) and ".wait(" in source_line(stack[-1], self._cwd)
        # User code can keep running while an async collective is pending. Count the thread as waiting for the
        # collective only if it is inside torch, gosgd or a GPU synchronization.
        if (
            "/torch/" in stack[-1].file
            or code_origin(stack[-1].file) is CodeOrigin.GOSGD
            or self._may_wait_for_gpu(stack)
        ):
            state.wait, state.begun = self._flight_recorder.pending_collective(in_blocking_call)

    def _classify_stall(self, stack: Stack) -> Activity:
        """Guess from its stack why a thread is stuck on one line: data loading, a GPU sync, slow work or a hang."""
        if any(frame.file.endswith(_DATALOADER_FILE) and frame.function == "_try_get_data" for frame in stack):
            return Activity.WAITS_FOR_LOADER
        if self._is_long_operation(stack) or _is_in_compiler(stack):
            return Activity.WORKS
        if self._may_wait_for_gpu(stack):
            return Activity.WAITS_FOR_GPU
        # A stack without user code means that gosgd is preparing the dataset or waiting for it, which is not a hang.
        return Activity.STANDS if any(code_origin(frame.file) is CodeOrigin.USER for frame in stack) else Activity.WORKS

    def _is_long_operation(self, stack: Stack) -> bool:
        return any(_SLOW_FUNCTION_PATTERN.search(frame.function) or _CHECKPOINT_LIB in frame.file for frame in stack)

    def _may_wait_for_gpu(self, stack: Stack) -> bool:
        """Guess from the source line (e.g. `.item()`) if the thread waits for the GPU. Asking CUDA could hang too."""
        if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call, unused-ignore]
            return False
        location = find_user_location(stack, self._cwd)
        source_lines = f"{location.text if location else ''}\n{source_line(stack[-1], self._cwd)}"
        return stack[-1].function == "synchronize" or bool(_GPU_SYNC_PATTERN.search(source_lines))

    def _format_all_stacks(self) -> str:
        stacks = current_stacks()
        threads = (thread for thread in threading.enumerate() if thread is not self._thread and thread.ident in stacks)
        return "".join(
            f"Thread {thread.name}:\n{format_stack(stacks[thread.ident or 0], self._cwd)}" for thread in threads
        )


def _is_in_compiler(stack: Stack) -> bool:
    """Return whether a thread is in torch.compile. Ignore imports of the compiler, which every optimizer triggers."""
    compiler_frame = next((frame for frame in stack if frame.file.endswith(_COMPILER_FILES)), None)
    return compiler_frame is not None and compiler_frame.function != "<module>"


def _is_in_exchange(stack: Stack) -> bool:
    """Return whether a thread is in gosgd's communication code, where a long delay means it is waiting for peers."""
    frames = [
        frame
        for frame in stack
        if code_origin(frame.file) is not CodeOrigin.PYTHON and "/torch/distributed/" not in frame.file
    ]
    return bool(frames) and code_origin(frames[-1].file) is CodeOrigin.GOSGD and "/gossip/" in frames[-1].file


def _describe_host(job: Job) -> str:
    hosts = supervised_hosts(job.directory.top_level_directory(), job.rank, 0)
    return "" if hosts is None else f"{socket.gethostname()} ({hosts.address})"
