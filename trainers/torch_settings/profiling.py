"""Profiler trace of a few training steps, for Perfetto or TensorBoard.

Named ranges: data, forward, backward, optimizer, exchange.
"""

import contextlib
import logging
from pathlib import Path

import torch
from pydantic import Field
from torch.profiler import ProfilerActivity, profile, record_function

from gosgd.configs.schema_base import Config

_log = logging.getLogger("gosgd")
_NULL_CONTEXT: contextlib.AbstractContextManager[None] = contextlib.nullcontext()


class ProfileOptions(Config):
    """Range of steps to profile.

    Attributes:
        start: number of steps to skip before profiling, counted from the start of each worker process.
        steps: number of profiled steps.
    """

    start: int = Field(default=20, ge=0)
    steps: int = Field(default=5, ge=1, le=1000)


class StepProfiler:
    """Profiles a range of training steps and writes a Chrome trace to `path`. Disabled if `options` is None."""

    def __init__(self, options: ProfileOptions | None = None, path: Path | None = None) -> None:
        self._options, self._trace_path = options, path
        self._step_count = 0
        self._profiler: profile | None = None

    def begin(self) -> None:
        """Start or stop the profiler when the step count reaches either end of the range. Call before each step."""
        options = self._options
        if options is None:
            return
        if self._step_count == options.start:
            activities = [ProfilerActivity.CPU]
            if torch.cuda.is_initialized():  # type: ignore[no-untyped-call, unused-ignore]
                activities.append(ProfilerActivity.CUDA)
            # acc_events avoids torch 2.10's warning that events are cleared when another trace starts.
            self._profiler = profile(activities=activities, acc_events=True)
            self._profiler.start()
        elif self._step_count == options.start + options.steps:
            self.end()
        self._step_count += 1

    def end(self) -> None:
        """Stop the profiler, if it is running, and write the trace."""
        if self._profiler is None:
            return
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call, unused-ignore]
            torch.cuda.synchronize()
        profiler, self._profiler, self._options = self._profiler, None, None
        profiler.stop()
        assert self._trace_path is not None
        try:
            self._trace_path.parent.mkdir(mode=0o700, exist_ok=True)
            profiler.export_chrome_trace(str(self._trace_path))
        except (OSError, RuntimeError) as error:
            _log.warning("%s: the profiler trace could not be written: %s", self._trace_path, error)
            return
        _log.info("%s: trace written; open it at ui.perfetto.dev", self._trace_path)

    def range(self, name: str) -> contextlib.AbstractContextManager[object]:
        """Context that labels a part of a step in the trace."""
        return _NULL_CONTEXT if self._profiler is None else record_function(name)
