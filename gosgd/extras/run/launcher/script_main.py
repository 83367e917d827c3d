"""Runs a user's script as one worker of `gosgd run`, and converts the outcome into an exit code."""

import io
import logging
import math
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
from gosgd.extras.run.collectives.roll_call import LostRankError
from gosgd.extras.run.config import HOST_MEMORY, Script, ScriptOptions, ScriptRun
from gosgd.extras.run.files.job_marks import JobMarks, Stopped
from gosgd.extras.run.launcher.script_output import FAILURE, REMARK, WARNING
from gosgd.extras.run.launcher.script_reporter import ScriptReporter
from gosgd.extras.run.launcher.script_streams import discard_while_disk_is_full
from gosgd.extras.run.patches.lightning import patch_lightning
from gosgd.extras.run.patches.transformers import patch_transformers
from gosgd.extras.run.signal_handlers import SignalHandlers
from gosgd.extras.run.synchronous.balancing.division import MovedWorkError
from gosgd.extras.run.synchronous.restart.catch_up import NoMemberLeftError
from gosgd.extras.run.terminal import NOTE
from gosgd.extras.run.worker import ScriptWorker
from gosgd.gossip.communication.network import LOOPBACK, bind_gloo, bind_nccl
from gosgd.gossip.communication.queue.first_weights import JobOverError
from gosgd.gossip.communication.transports.cuda_ipc import use_host_memory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.diagnosis.tracebacks import format_user_frames, format_user_traceback
from gosgd.launch.errors import DONE, FAILED, INVALID_INPUT, exit_code, print_message
from gosgd.launch.process_setup import exit_on_signals
from gosgd.launch.supervisor.job_spec import Command
from gosgd.launch.supervisor.supervised_process import ATTEMPT_ENV
from gosgd.launch.workers.group_processes import group_processes, run_in_group
from gosgd.launch.workers.worker_main import run_as_worker
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError
from gosgd.utils.stored_selection import selection_of_run

_UNSYNCHRONIZED_TIMEOUT_S = 10.0
"""How long a script may take optimizer steps before it sets up synchronization, e.g. for a learning rate finder."""
_script_globals: dict[str, Any] = {}
"""Keeps the script's globals alive until exit, as Python does. Freeing DDP earlier can deadlock with gloo."""


def main(arguments: Sequence[str]) -> NoReturn:
    """Run the script of the run directory `arguments[0]`, then exit.

    The additional argument `follow` marks the processes of a multi-process worker other than its first.
    """
    directory = RunDirectory(arguments[0])
    if HOST_MEMORY in arguments[1:]:
        use_host_memory()
    if "follow" in arguments[1:]:
        run_in_group(lambda job: _work(directory, job))
    run_as_worker(lambda: _work_with_group(directory), directory.path)


def _work_with_group(directory: RunDirectory) -> int:
    size = load(directory.resolved, [], ScriptRun).config.run.group_size
    others = Command("gosgd.extras.run.launcher.script_main", [str(directory.path), "follow"])
    of_worker = Job.from_environment()
    if size > 1:  # for the process group within this worker
        bind_gloo(LOOPBACK)
        bind_nccl(of_worker.address)
    with group_processes(size, of_worker, others) as job:
        # Exiting here kills the worker's other processes, which have already exited if all went well.
        sys.exit(_work(directory, job))


def _work(directory: RunDirectory, job: Job) -> int:
    run = load(directory.resolved, [], ScriptRun).config
    marks = JobMarks(job.directory, directory)
    for stream in (sys.stdout, sys.stderr):  # must run before a replay redirects these streams
        discard_while_disk_is_full(stream, marks.mark_lost_output)
    worker = ScriptWorker(run, directory, job)
    reporter = ScriptReporter(job, worker)
    reporter.start()
    _prepare_process(worker, run.run)
    worker.install()
    SignalHandlers(worker.marks, run.run.grace_s).install_for_plain_script()
    patch_transformers()
    patch_lightning()
    with selection_of_run(directory.first_version()):
        code = _run_script(run.script, worker, reporter)
    reporter.close(has_failed=code != DONE)
    worker.leave(has_failed=code != DONE)
    return code


def _prepare_process(worker: ScriptWorker, options: ScriptOptions) -> None:
    """Make this process look as if torchrun had started it."""
    environment, ranks = os.environ, worker.ranks
    group = ranks.group
    environment["LOCAL_WORLD_SIZE"] = str(int(environment.get("LOCAL_WORLD_SIZE", ranks.workers)) * group.size)
    environment["LOCAL_RANK"] = str(worker.job.local_rank * group.size + group.index)
    environment["RANK"] = str(ranks.rank if worker.marks.is_attached() else ranks.visible_rank)
    environment["WORLD_SIZE"] = str(ranks.size)
    environment["ROLE_RANK"], environment["ROLE_WORLD_SIZE"] = environment["RANK"], environment["WORLD_SIZE"]
    restarts = int(environment.get("TORCHELASTIC_RESTART_COUNT", "0")) + int(environment.pop(ATTEMPT_ENV, "0"))
    environment["TORCHELASTIC_RESTART_COUNT"] = str(restarts)
    for name, value in _default_torchrun_variables(worker, options).items():
        environment.setdefault(name, value)
    shares_device = False
    if devices := torch.accelerator.device_count():  # workers may share devices, and scripts use this as an index
        shares_device = int(environment["LOCAL_RANK"]) >= devices
        environment["LOCAL_RANK"] = str(int(environment["LOCAL_RANK"]) % devices)
    else:
        environment.setdefault("ACCELERATE_USE_CPU", "true")  # otherwise Accelerate would not run distributed on CPUs
        if ranks.is_extra_worker:
            environment["LOCAL_RANK"] = str(min(ranks.visible_rank, int(environment["LOCAL_WORLD_SIZE"]) - 1))
    torch.default_generator.seed()  # forked processes would otherwise share one RNG state
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # the launcher shows the lines as they are written
    handler = logging.StreamHandler(os.fdopen(os.dup(2), "w"))  # duplicated, because a replay discards stderr
    handler.setLevel(NOTE)
    handler.setFormatter(_LauncherFormatter())
    log = logging.getLogger("gosgd")
    log.addHandler(handler)
    log.setLevel(NOTE)
    log.propagate = False
    if shares_device:
        log.warning(
            "workers that share a GPU have the same LOCAL_RANK; use RANK to choose the process that writes files"
        )


def _default_torchrun_variables(worker: ScriptWorker, options: ScriptOptions) -> dict[str, str]:
    """Return defaults for the remaining environment variables that torchrun sets, by which libraries detect it."""
    return {
        "MASTER_ADDR": "127.0.0.1",  # gosgd itself does not connect to this address
        "MASTER_PORT": "29500",
        "GROUP_RANK": "0",
        "GROUP_WORLD_SIZE": str(math.ceil(worker.ranks.size / int(os.environ["LOCAL_WORLD_SIZE"]))),
        "ROLE_NAME": "default",
        "TORCHELASTIC_RUN_ID": "gosgd",
        "TORCHELASTIC_MAX_RESTARTS": str(options.restarts),
        "TORCHELASTIC_USE_AGENT_STORE": "False",  # no store listens at the address
        "TORCHELASTIC_ERROR_FILE": str(worker.job.directory.path / f"error-{worker.ranks.rank}.json"),
        "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
    }


class _LauncherFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        # Start with a newline, because a progress bar may have left its line unfinished.
        return f"\n{REMARK if record.levelno == NOTE else WARNING}{record.getMessage()}"


def _run_script(script: Script, worker: ScriptWorker, reporter: ScriptReporter) -> int:
    updates = _UpdatesWithoutExchange(script, worker)
    try:
        if (code := _run_until_exit(script, worker)) is not None:
            return code
        updates.check_end()
        reporter.note_end()
        worker.complete()
    except JobOverError:  # this worker was restarted too late
        return DONE
    except Stopped as end:
        return exit_code(end)
    except UserError as error:
        _print_failure(format_user_frames(error))
        print_message(f"{error}{_script_location(script, error)}")
        return INVALID_INPUT
    except LostRankError as error:
        saved = worker.end_without_rank()
        _print_failure(format_user_frames(error))
        print_message(f"{error}{_script_location(script, error)}; {saved}")
        return FAILED
    except Exception as error:
        if not worker.start_all_again(error):
            reporter.note_failure(error)
            _print_failure(format_user_traceback(error))
        elif not isinstance(error, MovedWorkError | NoMemberLeftError):  # the reason for these has already been logged
            traceback.print_exception(error)
        return FAILED
    return DONE


def _run_until_exit(script: Script, worker: ScriptWorker) -> int | None:
    """Run the script, and return its exit code, or None if it has run to its end."""
    code = None
    try:
        _execute(script)
    except SystemExit as end:
        if end.code or isinstance(end, Stopped) or _is_from_signal(end):
            code = exit_code(end)
    finally:
        code_of_interruption = worker.restore_strategy()
        worker.logs.release()
    # A script that caught Ctrl-C has not completed, and Lightning's exit code 1 after Ctrl-C is not a failure.
    return code if code_of_interruption is None else code_of_interruption


def _execute(script: Script) -> None:
    sys.argv = [script.path, *script.arguments]
    if script.is_module:
        sys.path.insert(0, str(Path.cwd()))
        _script_globals.update(runpy.run_module(script.path, run_name="__main__", alter_sys=True))
    else:
        sys.path.insert(0, str(Path(script.path).resolve().parent))
        _script_globals.update(runpy.run_path(script.path, run_name="__main__"))


class _UpdatesWithoutExchange:
    """Aborts a script that trains without DDP or `gosgd.attach`, whose workers would each train a separate model."""

    def __init__(self, script: Script, worker: ScriptWorker) -> None:
        self._script = script
        self._worker = worker
        self._deadline: float | None = None
        if worker.ranks.size > 1:
            register_optimizer_step_post_hook(self._check_update)

    def _check_update(self, *_: Any) -> None:
        if not self._worker.strategy.has_trained and not torch.compiler.is_compiling():
            self._deadline = self._deadline or time.monotonic() + _UNSYNCHRONIZED_TIMEOUT_S
            if time.monotonic() > self._deadline:
                self.check_end()

    def check_end(self) -> None:
        """Raise a `UserError` if a gossip job's script has taken optimizer steps without synchronizing its model."""
        if self._worker.needs_exchange and self._deadline is not None and not self._worker.strategy.has_trained:
            raise UserError(
                f"got {self._script.path}, which never synchronizes its model; expected a model in"
                " DistributedDataParallel, as for torchrun, or `with gosgd.attach(model, optimizer):` around its"
                " training loop"
            )


def _is_from_signal(end: SystemExit) -> bool:
    innermost = traceback.extract_tb(end.__traceback__)[-1]
    return innermost.filename == exit_on_signals.__code__.co_filename


def _frames_of_script(error: BaseException) -> TracebackType | None:
    """Return the traceback without the launcher and `runpy` frames that precede the script's own."""
    starters = (main.__code__.co_filename, runpy.run_path.__code__.co_filename)
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename in starters:
        frames = frames.tb_next
    return frames


def _print_failure(text: str) -> None:
    print(f"\n{FAILURE}\n{text}", end="", file=sys.stderr)


def _script_location(script: Script, error: BaseException) -> str:
    """Return " (path, line N)" for the script's innermost frame in the error's traceback, or "" if there is none."""
    frames = traceback.extract_tb(_frames_of_script(error))
    lines = [frame.lineno for frame in frames if frame.filename == frames[0].filename]
    return f" ({script.path}, line {lines[-1]})" if lines and frames[0].name == "<module>" else ""


if __name__ == "__main__":
    main(sys.argv[1:])
