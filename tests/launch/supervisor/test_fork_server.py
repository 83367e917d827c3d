"""Fork server: forked processes behave like those in a new interpreter."""

import errno
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands import with_endless_imports
from support.launching import (
    PARTS,
    environment,
    job_directories,
    pid_of,
    processes,
    signal_is,
    started,
    steps_made,
    until,
)
from support.remote_objects import process_state
from support.run_files import lines

from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.launch.supervisor import fork_server as fork_server_module
from gosgd.launch.supervisor.fork_server import START_METHOD_ENV, ForkServer, ProcessSpec

CRAFT = '''\
"""Says what it is like here, and ends as it is told."""

import atexit
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path


def main(arguments):
    how, *rest = arguments
    if how == "tidy":
        atexit.register(Path("ended").touch)
        global temporary
        temporary = tempfile.TemporaryDirectory(dir=Path.cwd(), prefix="temporary-")
        return 0
    if how == "draw":
        import numpy as np
        import torch

        Path(rest[0]).write_text(json.dumps([np.random.rand(), torch.get_num_threads()]))
        return 0
    if how == "count":
        with Path("count").open("a") as file:
            file.write(f"{os.getpid()}\\n")
    method = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("spawn")
    print(json.dumps({
        "method": method, "taken": "TAKEN" in os.environ,
        "parent": os.getppid(), "session": os.getsid(0), "folder": os.getcwd(), "mark": os.environ.get("MARK"),
        "read": sys.stdin.read() if not sys.stdin.closed else "", "argv": sys.argv[1:],
        "open": [os.readlink(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd") if int(fd) > 2
                 and os.path.exists(f"/proc/self/fd/{fd}")],
        "interrupt": signal.getsignal(signal.SIGINT) is signal.default_int_handler,
        "hangup": signal.getsignal(signal.SIGHUP) is signal.SIG_DFL,
    }))
    print("seen", file=sys.stderr)
    if how == "wait":
        time.sleep(60)
    if how == "raise":
        raise RuntimeError("of its own")
    return {"return": 7, "done": 0}.get(how, 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
'''

GATE = """
import time
from pathlib import Path

while not Path(__file__).with_name("open").exists():
    time.sleep(0.01)
"""


@pytest.fixture(params=["fork", "spawn"])
def server(request, tmp_path, monkeypatch):
    monkeypatch.setenv(START_METHOD_ENV, request.param)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "craft.py").write_text(CRAFT)
    monkeypatch.setenv("TAKEN", "back")
    with (tmp_path / "the-launchers").open("w"), ForkServer() as server:
        monkeypatch.delenv("TAKEN")
        yield server
    assert not [pid for pid in processes(tmp_path) if process_state(pid) != "Z"]


def start(folder, how: str, *rest: str, **environment: str) -> ProcessSpec:
    return ProcessSpec(
        f"craft-{how}", "craft", [how, *rest], {"MARK": "made"} | environment, folder / "out", folder / "err"
    )


def code_of(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def test_process_limit_failure_suggests_raising_pids_limit(tmp_path, monkeypatch):
    def full(*arguments, **options):
        raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")

    monkeypatch.setenv(START_METHOD_ENV, "spawn")
    monkeypatch.setattr(subprocess, "Popen", full)
    with (
        ForkServer() as server,
        pytest.raises(ValueError, match=r"craft-done: .*cannot start a process.* --pids-limit"),
    ):
        server.start(start(tmp_path, "done"))


def test_forked_process_is_launcher_child_with_own_session_and_descriptors(server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    until(lambda: server.ready)
    pid = server.start(start(tmp_path, "done", "word"))
    assert code_of(pid) == 0
    found = json.loads((tmp_path / "out").read_text())
    assert not [path for path in found.pop("open") if path.startswith(str(tmp_path))]
    assert found == {
        "parent": os.getpid(),
        "session": pid,
        "folder": str(tmp_path),
        "mark": "made",
        "read": "",
        "argv": ["done", "word"],
        "interrupt": True,
        "hangup": True,
        "method": None,
        "taken": False,
    }
    assert (tmp_path / "err").read_text() == "seen\n"


@pytest.mark.slow
def test_exit_code_reflects_return_value_exception_or_signal(server, tmp_path):
    until(lambda: server.ready)
    assert code_of(server.start(start(tmp_path, "return"))) == 7
    assert code_of(server.start(start(tmp_path, "raise"))) == 1
    assert (tmp_path / "err").read_text().endswith("RuntimeError: of its own\n")
    pid = server.start(start(tmp_path, "wait"))
    until(lambda: (tmp_path / "err").read_text() == "seen\n")
    flags = Path(f"/proc/{pid}/fdinfo/2").read_text().split()[3]
    assert int(flags, 8) & os.O_APPEND, "otherwise a log that the user truncates begins with a hole"
    os.kill(pid, signal.SIGKILL)
    assert code_of(pid) == -signal.SIGKILL


@pytest.mark.slow
def test_processes_are_forked_without_a_new_interpreter_and_start_in_the_same_state(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(fork_server_module, "_PRELOADED_MODULES", (*fork_server_module._PRELOADED_MODULES, "gate"))
    (tmp_path / "craft.py").write_text(CRAFT)
    (tmp_path / "gate.py").write_text(GATE)
    with ForkServer() as server:
        assert not server.ready, "the imports are not complete"
        (tmp_path / "open").touch()
        until(lambda: server.ready)
        for _ in range(5):
            assert code_of(server.start(start(tmp_path, "return"))) == 7
        assert server.pid is not None, "the fork server is in use"
        (tmp_path / "craft.py").write_text(CRAFT.replace('"return": 7', '"return": 8'))
        (tmp_path / "__pycache__").exists() and [path.unlink() for path in (tmp_path / "__pycache__").iterdir()]
        assert code_of(server.start(start(tmp_path, "return"))) == 8, "the user's modules are imported again"


def test_a_process_can_be_started_before_the_fork_server_is_ready(server, tmp_path):
    assert code_of(server.start(start(tmp_path, "return"))) == 7


def test_a_forked_process_runs_its_exit_handlers(server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    until(lambda: server.ready)
    assert code_of(server.start(start(tmp_path, "tidy"))) == 0
    assert (tmp_path / "ended").exists()
    assert not list(tmp_path.glob("temporary-*"))


def test_forked_processes_have_distinct_rng_state_and_requested_thread_count(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "craft.py").write_text(CRAFT)
    with ForkServer() as server:
        until(lambda: server.ready)
        for name in ("one", "other"):
            assert code_of(server.start(start(tmp_path, "draw", str(tmp_path / name), OMP_NUM_THREADS="3"))) == 0
        assert server.pid is not None, "the fork server is in use"
    (one, threads), (other, _) = (json.loads((tmp_path / name).read_text()) for name in ("one", "other"))
    assert one != other
    assert threads == 3


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_exactly_one_process_starts_if_fork_server_fails_mid_request(tmp_path, monkeypatch, number):
    launcher, wait = os.getpid(), os.waitpid

    def struck(pid, options):
        if os.getpid() != launcher:  # in the fork server, after a fork
            os.kill(os.getpid(), number)
        return wait(pid, options)

    monkeypatch.setattr("os.waitpid", struck)
    assert count_started(tmp_path, monkeypatch) == 1


@pytest.mark.parametrize("is_adopted", [True, False])
def test_exactly_one_process_starts_if_fork_request_times_out(tmp_path, monkeypatch, is_adopted):
    """The launcher becomes the parent of a forked process (as subreaper) only while it waits for the server's reply."""
    live, wait, late_pid = fork_server_module._run_forked_process, ForkServer._answer, tmp_path / "late"

    def late(*arguments):
        late_pid.symlink_to(str(os.getpid()))
        until((tmp_path / "count").exists)
        live(*arguments)

    def time_out(server):
        if server._imports_done:
            until(late_pid.is_symlink)
        return wait(server)

    monkeypatch.setattr(fork_server_module, "_run_forked_process", late)
    monkeypatch.setattr(fork_server_module, "_RESPONSE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(ForkServer, "_answer", time_out)
    if not is_adopted:
        monkeypatch.setattr(fork_server_module, "_set_child_subreaper", lambda enabled: None)
    assert count_started(tmp_path, monkeypatch, lambda: process_state(int(late_pid.readlink().name)) in ("", "Z")) == 1


def count_started(folder, monkeypatch, all_ended=lambda: True) -> int:
    """Request one process from the fork server, and return how many actually started."""
    monkeypatch.chdir(folder)
    monkeypatch.setenv("PYTHONPATH", str(folder))
    monkeypatch.syspath_prepend(str(folder))
    (folder / "craft.py").write_text(CRAFT)
    with ForkServer() as server:
        until(lambda: server.ready)
        assert code_of(server.start(start(folder, "count"))) == 0
        until(all_ended)
        return len((folder / "count").read_text().splitlines())


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_processes_still_start_after_fork_server_is_killed_or_hangs(tmp_path, monkeypatch, number):
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr("gosgd.launch.supervisor.fork_server._RESPONSE_TIMEOUT_S", 0.5)
    (tmp_path / "craft.py").write_text(CRAFT)
    with ForkServer() as server:
        until(lambda: server.ready)
        assert server.pid is not None
        os.kill(server.pid, number)
        assert server.ready
        assert code_of(server.start(start(tmp_path, "return"))) == 7
        assert server.pid is None


@pytest.mark.slow
def test_a_job_continues_when_its_fork_server_is_killed(job):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", "train.steps=3000", f"run.dir={job}/run") as process:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        names = {pid: Path(f"/proc/{pid}/comm").read_text().strip() for pid in processes(job)}
        assert sorted(name for pid, name in names.items() if pid != process.pid) == [
            "gosgd-forks",
            "gosgd-worker-0",
            "gosgd-worker-1",
        ]
        (server,) = [pid for pid, name in names.items() if name == "gosgd-forks"]
        one, other = pid_of(job, 0), pid_of(job, 1)
        os.kill(server, signal.SIGKILL)
        before = steps_made(0)
        until(lambda: steps_made(0) > before + 20)
        assert (pid_of(job, 0), pid_of(job, 1)) == (one, other)
        os.kill(other, signal.SIGKILL)
        until(lambda: steps_made(1, generation=1) > 0)
        assert Path(f"/proc/{pid_of(job, 1)}/cmdline").read_bytes().split(b"\0")[1:3] == [
            b"-m",
            b"gosgd.launch.workers.yaml_main",
        ]
        assert pid_of(job, 0) == one
        process.send_signal(signal.SIGTERM)
        process.communicate()
    assert process.returncode == 0
    assert [line["event"] for line in lines(job / "run" / "events.jsonl")] == ["failure", "restart"]


def test_killing_launcher_during_fork_server_imports_leaks_no_resources(job):
    with started(job, "train", "own.yaml", f"run.dir={job}/run", program=with_endless_imports) as process:
        # Wait until the launcher has read the config and is waiting for the fork server.
        until(lambda: signal_is(process.pid, "SigCgt", signal.SIGUSR2))
        process.kill()
        until(lambda: not processes(job))
    assert not job_directories()


def test_fork_server_exits_when_launcher_is_killed(job):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", f"run.dir={job}/run") as process:
        until(lambda: steps_made(0) > 0)
        process.kill()
        until(lambda: not processes(job))


SETTINGS = """

def points():
    import json
    found = {name: os.environ.get(name) for name in ("PYTHONPATH", "PYTHONSAFEPATH")}
    (HERE / "found.json").write_text(json.dumps(found))
    return Points(512, 0), Points(128, 1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.in_ci("fork")
def test_user_subprocesses_inherit_original_pythonpath(job, monkeypatch, method):
    monkeypatch.setenv(START_METHOD_ENV, method)
    (job / "parts.py").write_text(PARTS + SETTINGS)
    with started(job, "train", "own.yaml", "train.steps=5", "--workers=1", f"run.dir={job}/run") as process:
        _, err = process.communicate()
    assert process.returncode == 0, err
    own = {name: environment().get(name) for name in ("PYTHONPATH", "PYTHONSAFEPATH")}
    assert {name: value or None for name, value in json.loads((job / "found.json").read_text()).items()} == own


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["/usr/lib/python3.12"], ["/x/site-packages", "/y"]),
        (["/usr/lib/python3.12", "/usr/lib/python3.12/lib-dynload", "/y"], ["/x/site-packages"]),
    ],
)
def test_sys_path_has_user_modules_between_stdlib_and_site_packages(tmp_path, monkeypatch, before, after):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*before, *after])
    add_working_directory_to_path()
    assert sys.path == [*before, str(tmp_path), *after]
    # A cluster's environment modules put installed packages on PYTHONPATH, ahead of the standard library.
    library = ["/usr/lib/python3.12", "/usr/lib/python3.12/lib-dynload"]
    monkeypatch.setattr(sys, "path", ["/own", "/apps/site-packages", *library, "/x/site-packages"])
    add_working_directory_to_path()
    assert sys.path == ["/own", *library, str(tmp_path), "/apps/site-packages", "/x/site-packages"]


@pytest.mark.slow
def test_closing_waits_for_the_server_that_has_imported_libraries(tmp_path):
    with ForkServer() as server:
        group, server.libraries = server.pid, ["colorsys"]
        os.waitpid(server.start(ProcessSpec("short", "colorsys", [], {}, tmp_path / "out", tmp_path / "err")), 0)
    with pytest.raises(ProcessLookupError):
        os.killpg(group, 0)
