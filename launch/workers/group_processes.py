"""Processes of a worker that is a group, which shards or replicates its model.

The worker is the first process and starts the others. All of them end together, so the launcher or torchrun restarts
them as one worker, and they are always on one host.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import resource
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn

from gosgd.gossip.communication.membership.shm_directory import remove_stale
from gosgd.gossip.runtime.job import JOB, REPLICA, Job
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.launch.errors import FAILED
from gosgd.launch.process_setup import (
    PR_SET_PDEATHSIG,
    SIGNALS,
    SUPERVISOR,
    end_process,
    orphaned,
    prctl,
    python_path,
    restore_python_path,
)
from gosgd.launch.supervisor.exit_message import describe_exit
from gosgd.launch.supervisor.job_spec import Command

_SHARD = "GOSGD_SHARD"
"""Environment variable with the place of a process in its worker."""
_END_S = 60.0
_ERROR_S = 10.0
"""After the death of another process, time for this one to fail by itself, with a traceback."""
_EXIT_S = 0.5
"""Time in which the exit code of a killed process is known after its connections have closed."""
_log = logging.getLogger("gosgd")


@contextlib.contextmanager
def group_processes(count: int, job: Job, command: Command) -> Iterator[Job]:
    """Start the other processes of this worker; after the block, or the death of one of them, all end.

    Args:
        count: processes of the worker, including this one.
        command: of the other processes, whose `main` calls `run_in_group`.

    Returns:
        The job, with the shard of this process.
    """
    if count == 1:
        yield job
        return
    start = f"{job.rank}-{os.getpid()}"
    arguments = [sys.executable, "-m", command.module, *command.arguments]
    processes = []
    for index in range(1, count):
        environment = os.environ | {
            "RANK": str(job.rank * count + index),
            "LOCAL_RANK": str(job.local_rank * count + index),
            "WORLD_SIZE": str(job.workers * count),
            **python_path(),
            SUPERVISOR: str(os.getpid()),
            _SHARD: f"{index} {count} {start}",
        }
        environment[JOB if job.hosts is None or job.supervised else REPLICA] = str(job.directory.path)
        processes.append(subprocess.Popen(arguments, env=environment))
    ending = threading.Event()
    for index, process in enumerate(processes, 1):
        watched = (index, process, ending, job)
        threading.Thread(target=_watch, args=watched, name="gosgd-shard", daemon=True).start()
    try:
        others = tuple(process.pid for process in processes)
        yield dataclasses.replace(job, shard=Shard(0, count, start=start, others=others))
        deadline = time.monotonic() + _END_S
        for process in processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
    except (Exception, SystemExit) as error:
        if not isinstance(error, SystemExit) or error.code:
            _pass_on_kill(processes, job)
        raise
    finally:
        ending.set()
        for process in processes:
            process.kill()
            process.wait()
        if job.hosts is not None and not job.supervised:
            remove_stale()  # the directories of the other shards


def _watch(index: int, process: subprocess.Popen[bytes], ending: threading.Event, job: Job) -> None:
    """End this process if another process of the worker fails: a collective operation may wait for it forever."""
    code = process.wait()
    if code and not ending.is_set():
        _log.error("process %d of this worker %s", index, describe_exit(code))
        if not ending.wait(_ERROR_S):
            _end_like(code, job)


def _pass_on_kill(processes: Sequence[subprocess.Popen[bytes]], job: Job) -> None:
    """If a signal has killed another process, end like it. The error of this one is then only a lost connection."""
    deadline = time.monotonic() + _EXIT_S
    while time.monotonic() < deadline and any(process.returncode is None for process in processes):
        time.sleep(0.01)
    for process in processes:
        if _was_killed(process.returncode or 0):
            _end_like(process.returncode, job)


def _was_killed(code: int) -> bool:
    return code < 0 and -code not in SIGNALS


def _end_like(code: int, job: Job) -> NoReturn:
    """End this process after another one has failed, with the same signal if there was one.

    The launcher and torchrun see only this process, and must be able to tell a lack of memory from an error.
    """
    if not job.supervised:
        job.directory.release()
    if _was_killed(code):
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # only that of the other process shows the cause
        os.kill(os.getpid(), -code)
    os._exit(FAILED)


def run_in_group(work: Callable[[Job], int]) -> NoReturn:
    """Call `work` in a process that `group_processes` has started, then end it with the result as exit code.

    `work` gets the job with the shard of this process. RANK, LOCAL_RANK and WORLD_SIZE are those of the worker by
    then. The process dies with the first one, and ignores stop signals unless `work` handles them.
    """
    code = FAILED
    restore_python_path()
    with contextlib.suppress(OSError, AttributeError):  # not Linux
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    try:
        if not orphaned():
            for number in SIGNALS:  # until the training handles them; the first process passes its own on
                if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                    signal.signal(number, lambda *_: None)
            # The first process reports what concerns the worker.
            logging.basicConfig(
                format="%(asctime)s %(levelname)s %(message)s", level=logging.WARNING, stream=sys.stderr
            )
            index, count, start = os.environ[_SHARD].split()
            job = Job.from_environment(Shard(int(index), int(count), start=start))
            # Data sets that split themselves must return the same samples in all processes of a worker.
            place = {"RANK": job.rank, "LOCAL_RANK": job.local_rank, "WORLD_SIZE": job.workers}
            os.environ.update({name: str(number) for name, number in place.items()})
            code = work(job)
    except Exception:
        traceback.print_exc()
    end_process(code)
