"""`gosgd doctor`: results of the checks, and no private data in its output."""

import getpass
import json
import os
import resource
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support.hosts import why_no_nixl
from support.nixl_prober import Prober
from support.remote_objects import ask_all, in_new_process, reaped

from gosgd.launch.cli.main import main
from gosgd.launch.doctor import checks, exchange_test, summary
from gosgd.launch.doctor.checks import CheckResult


def test_a_working_machine_passes_and_the_output_has_no_secret_or_user_name(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_SECRET", "never to be seen")
    monkeypatch.setattr(getpass, "getuser", lambda: "marianne")
    monkeypatch.setattr(Path, "home", classmethod(lambda cls: Path(checks.__file__).parent.parent))
    code = main(["doctor", "--json"])
    text = capsys.readouterr().out
    told = json.loads(text)
    findings = {(one["section"], one["name"]): one for one in told["findings"]}
    assert (code, told["in_order"]) == (0, True), [one for one in told["findings"] if one["broken"]]
    assert "all intact, mass balanced" in findings["two processes", "gossip"]["value"]
    assert "one average over" in findings["two processes", "collective"]["value"]
    assert "gradient exact" in findings["two processes", "balanced_sync"]["value"]
    assert "steps with SHADE" in findings["two processes", "regularizer"]["value"]
    assert "has averaged" in findings["two processes", "gosgd run"]["value"]
    assert findings["machine", "settings"]["value"].endswith("GOSGD_SECRET is set")
    assert "never to be seen" not in text
    assert "marianne" not in text
    assert socket.gethostname() in ("localhost", "root") or socket.gethostname() not in text.split()


@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
@pytest.mark.slow
def test_nixl_probe_succeeds_when_one_process_is_slow(tmp_path):
    with reaped([in_new_process(Prober, tmp_path, rank, rank == 0) for rank in range(2)]) as probers:
        for prober in probers:
            prober.answer()
        assert all("over NIXL" in result for result in ask_all(probers, "nixl"))


@pytest.mark.slow
def test_timed_out_probe_processes_are_killed_and_check_fails():
    first, *others, script = checks.exchange(0.05)
    assert (first.name, first.broken) == ("gossip", True)
    assert "did not answer within" in first.value
    assert [one.value for one in others] == ["not tested, because the previous test failed"] * 4
    assert script.broken and "did not end within" in script.value


def test_missing_shared_memory_directory_fails_check_and_exits_1(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GOSGD_SHM_DIR", str(tmp_path / "nowhere"))
    assert main(["doctor"]) == 1
    said = capsys.readouterr().out
    assert "! where" in said
    assert "-> set GOSGD_SHM_DIR" in said
    assert said.splitlines()[-1] == "broken: shared memory: where, two processes: gossip"


@pytest.mark.parametrize(
    ("user", "answer", "removed"), [(1000, "true", True), (1000, "false", False), (0, "true", False)]
)
def test_doctor_warns_if_systemd_removes_shared_memory_at_logout(tmp_path, monkeypatch, user, answer, removed):
    (tmp_path / "busctl").write_text(f'#!/bin/sh\n[ "$1 $5" = "get-property RemoveIPC" ] && echo b {answer}\n')
    (tmp_path / "busctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("GOSGD_SHM_DIR", "/dev/shm")
    monkeypatch.setattr("os.getuid", lambda: user)
    monkeypatch.setattr(getpass, "getuser", lambda: "marianne")
    found = {one.name: one for one in checks.shared_memory()}
    assert ("logout" in found) is removed
    assert not removed or found["logout"].advice.startswith("loginctl enable-linger")

    def nameless():
        raise KeyError("getpwuid(): uid not found")

    monkeypatch.setattr(getpass, "getuser", nameless)
    assert not any(one.name == "logout" for one in checks.shared_memory())


def test_missing_or_outdated_library_fails_check(monkeypatch):
    monkeypatch.setattr(checks, "installed_version", lambda name: {"torch": "2.1.0", "numpy": None}.get(name, "99"))
    found = {one.name: one for one in checks.versions()}
    assert found["torch"].broken
    assert found["torch"].value == "2.1.0, expected >=2.10"
    assert found["numpy"].advice.startswith("pip install 'numpy")
    assert not found["pyyaml"].broken


@pytest.mark.parametrize(
    ("up", "limit", "broken", "said"),
    [
        (False, 2**16, False, "over TCP"),
        (True, resource.RLIM_INFINITY, False, "a device is up"),
        (True, 2**16, True, "only 65.5 kB can be locked"),
    ],
)
def test_rdma_check_requires_sufficient_memlock_limit(monkeypatch, up, limit, broken, said):
    monkeypatch.setattr(checks, "has_rdma", lambda: up)
    monkeypatch.setattr(resource, "getrlimit", lambda which: (limit, limit))
    found = {one.name: one for one in checks.devices()}["RDMA"]
    assert (found.broken, said in found.value) == (broken, True), found.value


@pytest.mark.parametrize(
    ("algorithm", "restart", "advises"), [("cubic", 1, True), ("cubic", 0, False), ("bbr", 1, False)]
)
def test_tcp_check_advises_against_slow_start_after_idle(monkeypatch, tmp_path, algorithm, restart, advises):
    (tmp_path / "tcp_congestion_control").write_text(f"{algorithm}\n")
    (tmp_path / "tcp_slow_start_after_idle").write_text(f"{restart}\n")
    monkeypatch.setattr(checks, "_TCP_SETTINGS", tmp_path)
    found = {one.name: one for one in checks.devices()}["TCP"]
    assert (found.broken, "tcp_slow_start_after_idle=0" in found.advice) == (False, advises)


def test_an_exception_in_one_check_is_reported_and_the_other_checks_run(monkeypatch):
    def fail() -> bool:
        raise RuntimeError("CUDA error: out of memory\nCompile with TORCH_USE_CUDA_DSA")

    monkeypatch.setattr(checks, "has_rdma", fail)
    monkeypatch.setattr(exchange_test, "run", lambda timeout_s: [])
    found = checks.check_everything(1.0)
    (broken,) = [one for one in found["devices"] if one.broken]
    assert (broken.name, broken.value) == ("the rest", "not checked: RuntimeError: CUDA error: out of memory")
    assert found.keys() >= {"devices", "shared memory"}


@pytest.mark.parametrize("home", ["/", "/home/al", None])
def test_anonymization_replaces_only_exact_home_directory(monkeypatch, home):
    """In containers the home directory may be / or undefined, and the user may have no name."""
    if home is None:
        monkeypatch.delenv("HOME")
        monkeypatch.setattr("pwd.getpwuid", lambda number: {}[number])
    else:
        monkeypatch.setenv("HOME", home)
    monkeypatch.setattr(getpass, "getuser", lambda: "")
    hidden = "~/x" if home == "/home/al" else "/home/al/x"
    assert summary.anonymize("/home/al/x /home/alice /dev/shm") == f"{hidden} /home/alice /dev/shm"


def test_failed_checks_are_marked_and_show_suggested_fix():
    text = summary.format_findings({"a": [CheckResult("one", "fine"), CheckResult("two", "bad", True, "mend it")]})
    assert text.splitlines() == [
        "a",
        "  one                  fine",
        "! two                  bad",
        "                       -> mend it",
        "",
        "broken: a: two",
    ]


def test_a_newer_torch_is_noted_but_is_no_problem(monkeypatch):
    monkeypatch.setattr("torch.__version__", "2.100.0")
    (result,) = (one for one in checks.versions() if one.name == "torch")
    assert "is newer than" in result.advice and not result.broken


BROKEN_TORCH = """
from gosgd.utils.patches import when_imported

def fail(*_, **__):
    raise RuntimeError("this torch is different")

when_imported("{module}", lambda module: setattr(module{owner}, "{name}", fail))
"""


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("check", "module", "owner", "name"),
    [
        ("regularizer", "torch", "._C._autograd", "_top_saved_tensors_default_hooks"),
        ("gosgd run", "torch.nn.parallel.distributed", ".DistributedDataParallel", "_run_ddp_forward"),
    ],
)
def test_a_torch_that_breaks_only_one_feature_is_found(tmp_path, check, module, owner, name):
    (tmp_path / "sitecustomize.py").write_text(BROKEN_TORCH.format(module=module, owner=owner, name=name))
    command = [sys.executable, "-m", "gosgd", "doctor", "--json"]
    process = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, capture_output=True)
    (broken,) = (one for one in json.loads(process.stdout)["findings"] if one["broken"])
    assert (process.returncode, broken["name"]) == (1, check)
    assert "this torch is different" in broken["value"]
