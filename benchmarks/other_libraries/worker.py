"""Fork server and workers of one library: `python -m benchmarks.other_libraries.worker ENGINE`.

The process imports the library once and forks a worker for each request on standard input. A worker trains the model in
the job's folder and logs each step; afterwards it times the engine and a loop without exchange in turns. The process
named `server` runs the server that some libraries need.
"""

import contextlib
import copy
import ctypes
import importlib
import json
import os
import select
import signal
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from benchmarks.other_libraries.engines.base import Context, Engine
from benchmarks.other_libraries.job_files import DATA, MODEL, StepLog, Task

RESULT = "result-{rank}.json"
EXIT = "exit-"
"""Prefix of the files with the exit codes of the processes."""
READY = 1
STARTED = 2
_PARENT_DEATH_SIGNAL = 1  # PR_SET_PDEATHSIG of Linux's prctl
_CLOSING_S = 5
_POLL_S = 0.01


class Loop:
    """Training loop with an engine; the batches depend only on the rank."""

    def __init__(self, engine: Engine, x: torch.Tensor, y: torch.Tensor, batch_size: int, rank: int) -> None:
        self._engine = engine
        self._x = x
        self._y = y
        self._size = batch_size
        self._generator = torch.Generator().manual_seed(1000 + rank)

    def step(self) -> float:
        """Make one step; return the loss before it."""
        at = torch.randint(len(self._x), (self._size,), generator=self._generator)
        engine = self._engine
        if engine.optimizer is not None:
            engine.optimizer.zero_grad()
        loss = functional.cross_entropy(engine.module(self._x[at]), self._y[at])
        torch.autograd.backward(loss)
        if engine.optimizer is not None:
            engine.optimizer.step()
        engine.exchange()
        return loss.item()


def timed(step: Callable[[], object], steps: int) -> float:
    """Mean seconds of a step."""
    began = time.perf_counter()
    for _ in range(steps):
        step()
    return (time.perf_counter() - began) / steps


def train(loop: Loop, task: Task, step_log: StepLog, rank: int, collective: bool, plain_s: float) -> None:
    """Train for the steps of the task; workers that do not wait for each other stop when worker 0 has finished."""
    late = rank == task.workers - 1
    pause_s = (task.slowed - 1) * plain_s if late else 0.0
    follows, steps = rank > 0 and not collective, task.steps if collective else task.alone
    while step_log.count(0) < steps if follows else step_log.count(rank) < steps:
        if step_log.full(rank):
            break
        step_log.record(rank, loop.step())
        if pause_s:
            time.sleep(pause_s)


def work(folder: Path, rank: int) -> None:
    """Train and measure as one worker of a job."""
    task = Task.read(folder)
    step_log = StepLog(folder, task)
    model = torch.load(folder / MODEL, weights_only=False)
    with np.load(folder / DATA) as data:
        x, y = torch.from_numpy(data["x"]).float(), torch.from_numpy(data["y"])
    x = (x - x.mean()) / x.std()
    context = _context(folder, task, rank)
    bare = copy.deepcopy(model)
    plain = Loop(Engine(bare, context.optimizer(bare.parameters())), x, y, task.batch_size, rank)
    engine: Engine = _engine(task).build(model, context)
    loop = Loop(engine, x, y, task.batch_size, rank)

    timed(plain.step, task.period)
    step_log.barrier(rank, READY)
    plain_s = timed(plain.step, 2 * task.period)
    step_log.barrier(rank, STARTED, plain.step)
    began, met = time.monotonic(), engine.met()
    train(loop, task, step_log, rank, engine.collective, plain_s)
    met = engine.met() - met
    found: dict[str, Any] = {"began": began, "plain_s": plain_s, "met": met, "turns": []}
    if not task.killed_at:
        step_log.barrier(rank, STARTED + 1)
        for pair in range(task.pairs):
            found["turns"].append(_turns(pair, task, step_log, rank, plain, loop, engine.collective))
    _write(folder, rank, found)
    signal.alarm(_CLOSING_S)  # some libraries wait long for a dead worker
    engine.close()


def _turns(
    pair: int, task: Task, step_log: StepLog, rank: int, plain: Loop, loop: Loop, collective: bool
) -> tuple[float, float]:
    """Step times without exchange and with the engine, measured by all workers at the same time."""
    phase = STARTED + 2 + 4 * pair
    spent = {}
    order = [("plain", plain), ("engine", loop)]
    for at, (name, one) in enumerate(order if pair % 2 else reversed(order)):
        step_log.barrier(rank, phase + 2 * at)
        spent[name] = timed(one.step, task.turn)
        waits = name == "engine" and collective
        # Idle cores make the others faster: workers that need not wait continue until all have been timed.
        step_log.barrier(rank, phase + 2 * at + 1, *([] if waits else [one.step]))
    return spent["plain"], spent["engine"]


def _write(folder: Path, rank: int, found: dict[str, Any]) -> None:
    half = folder / f"half-{rank}"
    half.write_text(json.dumps(found))
    half.rename(folder / RESULT.format(rank=rank))


def _engine(task: Task) -> Any:
    return importlib.import_module(f"benchmarks.other_libraries.engines.{task.module}")


def _context(folder: Path, task: Task, rank: int) -> Context:
    context = Context(task.variant, rank, task.workers, task.batch_size, task.learning_rate, task.period, folder)
    return (
        Context(**{**vars(context), "server": context.read("server")}) if task.needs_server and rank >= 0 else context
    )


def _run_role(folder: Path, name: str) -> None:
    if name == "server":
        task = Task.read(folder)
        _engine(task).serve(_context(folder, task, -1))
    work(folder, int(name))


def _run_child(order: dict[str, Any]) -> None:
    """Run a forked process and exit."""
    code = 1
    try:
        os.setsid()  # helper processes of the library must end with their worker
        ctypes.CDLL(None).prctl(_PARENT_DEATH_SIGNAL, signal.SIGKILL)
        folder, name = Path(order["folder"]), order["name"]
        log = os.open(folder / f"{name}.log", os.O_WRONLY | os.O_CREAT)
        nothing = os.open(os.devnull, os.O_RDONLY)
        for source, target in ((nothing, 0), (log, 1), (log, 2)):
            os.dup2(source, target)
        os.environ.update(order["environment"])
        _run_role(folder, name)
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)  # gloo's threads abort the process during the interpreter's shutdown


def _reap(children: dict[int, Path]) -> None:
    for pid in list(children):
        found, status = os.waitpid(pid, os.WNOHANG)
        if found:
            with contextlib.suppress(FileNotFoundError):  # the folder of a finished job is removed
                children[pid].write_text(str(os.waitstatus_to_exitcode(status)))
            del children[pid]


def main() -> None:
    """Fork a process for each line of standard input until it is closed."""
    ctypes.CDLL(None).prctl(_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the benchmark receives it too
    torch.set_num_threads(1)
    importlib.import_module(f"benchmarks.other_libraries.engines.{sys.argv[1]}")
    children: dict[int, Path] = {}
    while True:
        ready, _, _ = select.select([sys.stdin], [], [], _POLL_S if children else None)
        _reap(children)
        if not ready:
            continue
        line = os.read(0, 1 << 16)
        if not line:
            return
        order = json.loads(line)
        pid = os.fork()
        if not pid:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            _run_child(order)
        children[pid] = Path(order["folder"]) / f"{EXIT}{order['name']}"
        print(pid, flush=True)


if __name__ == "__main__":
    main()
