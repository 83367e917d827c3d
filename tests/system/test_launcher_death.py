"""When the launcher or its terminal dies, the workers save a checkpoint, exit and remove their temporary files."""

import contextlib
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.interpreters import run_in_fork
from support.launching import environment, job_directories, kill_all, processes, started, steps_made, until
from support.lock_holder import Holder
from support.remote_objects import in_new_process, reaped

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, remove_stale
from gosgd.gossip.runtime.job import SHM_DIR_ENV
from gosgd.launch.process_setup import SUPERVISOR_ENV, clean_up_after_launcher, prctl, reap_orphans
from gosgd.trainers.run_files.run_directory import RunDirectory

TRAIN = ("train", "own.yaml", "train.steps=1500")


@contextlib.contextmanager
def nobody_left(job):
    """On exit, kill any processes that a failed test has left running."""
    try:
        yield
    finally:
        for pid in processes(job):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def checkpoints(job, workers: int) -> bool:
    return all(list((job / "run" / "checkpoints" / f"worker-{rank}").glob("step-*")) for rank in range(workers))


def test_killing_launcher_at_startup_leaks_no_processes_or_shared_memory(job):
    with started(job, *TRAIN, f"run.dir={job}/run") as process:
        until(lambda: list((job / "run").glob("workers/*/pid")))
        process.kill()
        until(lambda: not processes(job))
    assert job_directories() == []
    assert not (job / "run" / "job.json").exists()


def test_cleanup_keeps_pid_file_written_by_replacement_worker(tmp_path, monkeypatch):
    """A waiting launcher may start new workers while the old worker is still deleting the shared memory."""
    pid_file, release = RunDirectory(tmp_path).pid_file(1), ShmDirectory.release
    pid_file.write_text("1\n")

    def released(directory):
        release(directory)
        pid_file.write_text("2\n")

    monkeypatch.setattr(ShmDirectory, "release", released)
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # leaves the test process's signal handlers alone
    monkeypatch.setenv(SUPERVISOR_ENV, str(os.getpid()))  # not this process's parent, so it looks dead
    monkeypatch.setenv(SHM_DIR_ENV, str(ShmDirectory.create(2, 2).path))
    monkeypatch.setenv("RANK", "1")
    clean_up_after_launcher(tmp_path)
    assert pid_file.read_text() == "2\n"


def inherit_an_orphan() -> int:
    """Reap an orphan but not this process's own child, and return that child's exit code."""
    prctl(36, 1)  # PR_SET_CHILD_SUBREAPER: adopt orphans, as PID 1 does in a container
    child = subprocess.Popen(["sh", "-c", "read line; exit 7"], stdin=subprocess.PIPE)
    orphan = subprocess.check_output(["sh", "-c", "sleep 0.01 > /dev/null & echo $!"], text=True).strip()
    while Path("/proc", orphan).exists():
        reap_orphans({child.pid})
    assert child.stdin is not None
    child.stdin.close()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    reap_orphans({child.pid})
    return child.wait()


def test_orphaned_processes_are_reaped_in_container():
    process = os.fork()  # a fresh process has no other children
    if process == 0:
        code = 1
        with contextlib.suppress(Exception):
            code = inherit_an_orphan()
        os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]) == 7


@pytest.mark.slow
def test_closing_terminal_checkpoints_and_stops_job(job):
    """The job has DataLoader workers, and writing to the closed terminal fails."""
    (job / "slowly").touch()
    command = ["-m", "gosgd", *TRAIN, "data.loader_workers=1", f"run.dir={job}/run"]
    pid, terminal = pty.fork()
    if pid == 0:
        sys.stdout, sys.stderr = (open(number, "w", closefd=False) for number in (1, 2))  # noqa: SIM115
        run_in_fork(command, environment(), own_session=False)
    with nobody_left(job):
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        os.close(terminal)
        _, status = os.waitpid(pid, 0)
        assert os.waitstatus_to_exitcode(status) == 128 + signal.SIGHUP
        assert processes(job) == []
    assert checkpoints(job, 2)
    assert job_directories() == []


def test_next_job_removes_shared_memory_of_killed_job(job, monkeypatch):
    """The cleanup must include the parameter server's files, and must leave a running job alone."""
    (job / "slowly").touch()
    monkeypatch.chdir(job.parent)  # the test kills every process whose working directory is `job`
    with reaped([in_new_process(Holder, "")]) as (alive,):
        alive.answer()
        other = alive.ask("make_a_job")
        with started(job, *TRAIN, "exchange={method: downpour}", f"run.dir={job}/run", "--workers", "1") as process:
            until(lambda: steps_made(0) > 20 and any(any(path.glob("central-*.buffer")) for path in job_directories()))
            kill_all({process.pid, *processes(job)})
            assert processes(job) == []
        (left,) = [path for path in job_directories() if str(path) != other]
        assert any(left.glob("*.socket"))
        next_one = ShmDirectory.create(1, 1)
        try:
            assert {str(path) for path in job_directories()} == {other, str(next_one.path)}
        finally:
            next_one.remove()
            alive.kill()
            remove_stale()
