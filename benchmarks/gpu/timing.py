"""Times variants of some work in turns. They live in several processes, which compile at the same time."""

import os
import threading
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch
from torch.profiler import ProfilerActivity, profile
from tqdm import tqdm

from benchmarks.gpu.results import FAILED, MEASURED, MET, MISSED, NOT_MEASURED, Results
from gosgd.launch.errors import RunFailedError
from gosgd.launch.worker_pool import WorkerPool
from gosgd.utils.errors import UserError

_WARM_UP_CALLS = 3
_LOGGED_KERNELS = 15
_PROFILE_S = 3.0
_LONG_CALL_S = 0.005
"""Longer calls are profiled only once, because the profiler needs seconds for ten thousand kernels."""

Variants = dict[str, Callable[[], object]]


class Setup(NamedTuple):
    """What every variant is built for. With `quick`, the models are tiny and are not compiled."""

    device: torch.device
    quick: bool
    scratch: Path


class UnavailableError(Exception):
    """A baseline cannot run on this machine, which is no failure of gosgd."""


class Timing(NamedTuple):
    """A row with the milliseconds of `variant`, or with its time relative to `baseline`."""

    name: str
    variant: str
    baseline: str | None = None
    target: float | None = None


class TimedPart(NamedTuple):
    """Variants that take turns.

    Attributes:
        builders: each runs in a process of its own. The name of a variant starts with its builder's, before a colon.
        calls: the number of timed calls in each turn of a variant.
    """

    builders: Mapping[str, Callable[[Setup], Variants]]
    timings: Sequence[Timing]
    rounds: int
    calls: int


def seconds_per_call(work: Callable[[], object], calls: int, device: torch.device) -> float:
    """Return the mean wall-clock time of consecutive calls, until the device has finished them."""
    _wait_for(device)
    began = time.perf_counter()
    for _ in range(calls):
        work()
    _wait_for(device)
    return (time.perf_counter() - began) / calls


def _wait_for(device: torch.device) -> None:
    if device.type != "cpu":
        torch.accelerator.synchronize(device)


@contextmanager
def _logged_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        traceback.print_exc()
        raise


class VariantProcess:
    """Holds the variants of one builder."""

    def __init__(self, rank: int, setup: Setup, log: Path, variables: Mapping[str, str]) -> None:
        os.environ |= variables  # the fork server may be older than they are
        self._setup = setup
        self._variants: Variants = {}
        tqdm.set_lock(threading.RLock())  # the compiler's progress bar would leave a semaphore behind
        with log.open("w") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)

    @_logged_errors()
    def prepare(self, build: Callable[[Setup], Variants]) -> list[str] | str:
        """Build and compile the variants. Return their names, or the reason why they are unavailable."""
        began = time.monotonic()
        try:
            self._variants = build(self._setup)
        except UnavailableError as error:
            return str(error)
        for name, work in self._variants.items():
            seconds_per_call(work, _WARM_UP_CALLS, self._setup.device)
            print(f"{name} is ready after {time.monotonic() - began:.0f} s", flush=True)
        if self._setup.device.type == "cuda":
            torch.cuda.empty_cache()
        return list(self._variants)

    @_logged_errors()
    def take_turn(self, name: str, calls: int) -> float:
        self._variants[name]()  # refills the allocator's cache, and wakes the GPU
        return seconds_per_call(self._variants[name], calls, self._setup.device)

    @_logged_errors()
    def count_launches(self, name: str, calls: int) -> dict[str, Any]:
        """Return the kernels and copies of a call and their time on the GPU, and log the longest."""
        activities = [ProfilerActivity.CUDA if self._setup.device.type == "cuda" else ProfilerActivity.CPU]
        seconds_per_call(self._variants[name], 1, self._setup.device)
        with profile(activities=activities, acc_events=True) as profiler:
            seconds_per_call(self._variants[name], calls, self._setup.device)
        durations_ms = defaultdict(list)
        for event in profiler.events() or ():
            if event.device_type.name == "CUDA" and not event.is_user_annotation:
                durations_ms[event.name].append(event.device_time_total / 1e3)
        print(f"\n{name}: milliseconds and launches per call")
        for kernel, each in sorted(durations_ms.items(), key=lambda item: -sum(item[1]))[:_LOGGED_KERNELS]:
            print(f"{sum(each) / calls:9.3f} {len(each) / calls:7.1f}  {kernel[:130]}", flush=True)
        if not durations_ms:  # there is no GPU, or the profiler may not observe it
            return {}
        launches, busy_ms = sum(map(len, durations_ms.values())), sum(map(sum, durations_ms.values()))
        return {"launches": round(launches / calls), "busy_ms": busy_ms / calls}


class Measurement:
    """Starts the processes of a timed part, which prepare their variants in the background. Close it afterwards.

    A process that fails loses only the rows that need one of its variants.
    """

    def __init__(self, name: str, part: TimedPart, setup: Setup, logs: Path, deadline: float) -> None:
        self._part = part._replace(rounds=2, calls=1) if setup.quick else part
        self._pools = {
            key: WorkerPool(1, VariantProcess, setup, logs / f"{name}_{key}.log", dict(os.environ))
            for key in part.builders
        }
        self._problems: dict[str, dict[str, str]] = {}
        self._threads = ThreadPoolExecutor(len(self._pools))
        self._preparations = {
            key: self._threads.submit(self._call, key, deadline, "prepare", builder)
            for key, builder in part.builders.items()
        }

    def _call(self, key: str, deadline: float, method: str, *arguments: Any) -> Any:
        """Return the result of a method, or None if its process has failed."""
        if key in self._problems:
            return None
        try:
            return self._pools[key].call(method, *arguments, timeout_s=max(1.0, deadline - time.monotonic()))[0]
        except (RunFailedError, UserError) as error:
            self._problems[key] = {"status": FAILED, "reason": f"{key}: {str(error).splitlines()[0]}"}
            self._pools[key].close(0.0)
            return None

    def wait_until_prepared(self) -> None:
        for key, preparation in self._preparations.items():
            if isinstance(reason := preparation.result(), str):
                self._problems[key] = {"status": NOT_MEASURED, "reason": reason}

    def measure(self, deadline: float, results: Results) -> None:
        """Time the variants, with fewer rounds if the deadline is near. Nothing else may use the GPU."""
        self.wait_until_prepared()
        ready = [key for key in self._pools if key not in self._problems]
        variants = [variant for key in ready for variant in self._preparations[key].result()]
        seconds: dict[str, list[float]] = defaultdict(list)
        for turn in range(self._part.rounds):
            began = time.monotonic()
            for variant in variants[:: -1 if turn % 2 else 1]:
                if taken := self._call(_builder(variant), deadline, "take_turn", variant, self._part.calls):
                    seconds[variant].append(taken)
            for timing in self._part.timings:
                results.update(timing.name, **self._row(timing, seconds))
            if time.monotonic() + 2 * (time.monotonic() - began) > deadline:
                break
        # The profiler comes last, because it slows down all later launches of its process.
        for variant in variants:
            if time.monotonic() > deadline - _PROFILE_S:
                break
            calls = 1 if median(seconds[variant] or [0]) > _LONG_CALL_S else self._part.calls
            counts = self._call(_builder(variant), deadline, "count_launches", variant, calls) or {}
            for timing in self._part.timings:
                if (timing.variant, timing.baseline) == (variant, None):
                    results.update(timing.name, **counts)

    def _row(self, timing: Timing, seconds: Mapping[str, list[float]]) -> dict[str, Any]:
        for variant in filter(None, (timing.variant, timing.baseline)):
            if problem := self._problems.get(_builder(variant)):
                return problem
        if timing.baseline is None:
            values = [1e3 * taken for taken in seconds[timing.variant]]
        else:
            values = [own / other for own, other in zip(seconds[timing.variant], seconds[timing.baseline], strict=True)]
        if timing.target is None:
            return {"status": MEASURED, "values": values}
        return {"status": MET if median(values) <= timing.target else MISSED, "values": values}

    def close(self) -> None:
        for pool in self._pools.values():
            pool.processes[0].kill()  # first, because that ends the calls that threads are waiting for
        self._threads.shutdown()
        for pool in self._pools.values():
            pool.close()


def _builder(variant: str) -> str:
    return variant.partition(":")[0]
