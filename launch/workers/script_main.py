"""Runs a user's script as one worker of `gosgd run`, and turns its end into an exit code."""

from __future__ import annotations

import contextlib
import io
import logging
import os
import runpy
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from gosgd.configs import load
from gosgd.configs.support.errors import UserError
from gosgd.gossip.job import JOB
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.gossip.queue.joining_and_leaving import JobOverError
from gosgd.launch.errors import DONE, FAILED, INVALID_INPUT, exit_code, say
from gosgd.launch.process_setup import exit_on_signals
from gosgd.launch.supervisor.script_output import FAILURE, WARNING
from gosgd.launch.workers.worker_main import run_as_worker
from gosgd.trainers.run.run_directory import RunDirectory
from gosgd.trainers.scripts.config import Script, ScriptRun
from gosgd.trainers.scripts.script_worker import ScriptWorker, final_model_is_being_saved, training_is_over

_WITHOUT_EXCHANGE_S = 10.0
"""Time for which a script may make steps of an optimizer before it builds its exchange, as to find a learning rate."""


def main(arguments: Sequence[str]) -> NoReturn:
    """Run the script of the run directory that is the only argument, then end this process."""
    directory = RunDirectory(arguments[0])
    run_as_worker(lambda: _work(directory), directory.path)


def _work(directory: RunDirectory) -> int:
    run = load(directory.resolved, [], ScriptRun).config
    job = JobDirectory.open(os.environ[JOB])
    with contextlib.ExitStack() as stack:
        if training_is_over(job):
            if final_model_is_being_saved(job) or directory.read_summary() is not None:
                return DONE
            job = _job_that_only_saves()
            stack.callback(job.remove)
        _prepare_process()
        worker = ScriptWorker(run, directory, job)
        worker.install()
        code = _run_script(run.script, worker)
        worker.finish(succeeded=code == DONE)
        return code


def _job_that_only_saves() -> JobDirectory:
    """Return a job for this worker alone, because the one with the final model has died before its script saved it.

    The worker continues from the checkpoint, which is at the last step.
    """
    job = JobDirectory.create(capacity=int(os.environ["WORLD_SIZE"]), founders=1)
    os.environ |= {JOB: str(job.path), "RANK": "0", "LOCAL_RANK": "0"}
    return job


def _prepare_process() -> None:
    """Make this process look as if torchrun had started it."""
    environment = os.environ
    environment.setdefault("LOCAL_WORLD_SIZE", environment["WORLD_SIZE"])
    environment.setdefault("MASTER_ADDR", "127.0.0.1")  # Accelerate requires it; nothing connects to it
    if devices := torch.accelerator.device_count():  # workers may share devices, and scripts use this as an index
        environment["LOCAL_RANK"] = str(int(environment["LOCAL_RANK"]) % devices)
    torch.default_generator.seed()  # forked processes would all draw the same numbers
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # the launcher shows the lines as they are written
    warnings = logging.StreamHandler()
    warnings.setLevel(logging.WARNING)
    warnings.setFormatter(logging.Formatter(f"\n{WARNING}%(message)s"))  # a progress bar may not have ended its line
    log = logging.getLogger("gosgd")
    log.addHandler(warnings)
    log.propagate = False


def _run_script(script: Script, worker: ScriptWorker) -> int:
    """Run the script, report how it has failed, and return the exit code."""
    _refuse_training_without_exchange(script, worker)
    try:
        _execute(script)
        if worker.exchange is None:
            raise _no_exchange(script)
    except JobOverError:  # this worker was restarted too late
        worker.exchange = None
        return DONE
    except SystemExit as end:
        if not end.code and worker.exchange is None and not _is_from_signal(end):
            print(f"\n{FAILURE}", file=sys.stderr)
            say(str(_no_exchange(script)))
            return INVALID_INPUT
        return exit_code(end)
    except UserError as error:
        _print_traceback(error)
        say(f"{error}{_place_in(script, error)}")
        return INVALID_INPUT
    except Exception as error:
        _print_traceback(error)
        return FAILED
    return DONE


def _execute(script: Script) -> None:
    sys.argv = [script.path, *script.arguments]
    if script.is_module:
        sys.path.insert(0, str(Path.cwd()))
        runpy.run_module(script.path, run_name="__main__", alter_sys=True)
    else:
        sys.path.insert(0, str(Path(script.path).resolve().parent))
        runpy.run_path(script.path, run_name="__main__")


def _no_exchange(script: Script) -> UserError:
    return UserError(
        f"got {script.path}, which exchanges no weights; expected `with gosgd.attach(model, optimizer):` around its"
        " training loop, or a GossipCallback in its trainer"
    )


def _refuse_training_without_exchange(script: Script, worker: ScriptWorker) -> None:
    """End a script that trains without an exchange, whose workers would otherwise train separate models for hours."""
    deadline: float | None = None

    def check(*_: Any) -> None:
        nonlocal deadline
        if worker.exchange is not None:
            return
        deadline = deadline or time.monotonic() + _WITHOUT_EXCHANGE_S
        if time.monotonic() > deadline:
            raise _no_exchange(script)

    register_optimizer_step_post_hook(check)


def _is_from_signal(end: SystemExit) -> bool:
    innermost = traceback.extract_tb(end.__traceback__)[-1]
    return innermost.filename == exit_on_signals.__code__.co_filename


def _frames_of_script(error: BaseException) -> TracebackType | None:
    """Return the traceback without the frames that have started the script."""
    starters = (main.__code__.co_filename, runpy.run_path.__code__.co_filename)
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename in starters:
        frames = frames.tb_next
    return frames


def _print_traceback(error: BaseException) -> None:
    print(f"\n{FAILURE}", file=sys.stderr)
    traceback.print_exception(type(error), error, _frames_of_script(error))


def _place_in(script: Script, error: BaseException) -> str:
    """Return the last line of the script in a traceback, for a message."""
    frames = traceback.extract_tb(_frames_of_script(error))
    lines = [frame.lineno for frame in frames if frame.filename == frames[0].filename]
    return f" ({script.path}, line {lines[-1]})" if lines else ""


if __name__ == "__main__":
    main(sys.argv[1:])
