"""User errors give exit code 2 and a short message, whereas internal bugs keep their traceback."""

import contextlib
import subprocess
import sys
from functools import partial

import pytest
from support.commands import main
from support.launching import PARTS
from torch.distributed import HashStore

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.runtime.job import Job
from gosgd.launch.cli import recipes
from gosgd.launch.cli.main import main as run
from gosgd.launch.errors import last_logged_message, print_message
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_definition import YamlJobDefinition
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.rendezvous.torchrun_handshake import _accept_or_reject_job, _plan_as_rank_0
from gosgd.launch.supervisor.progress import ProgressBar
from gosgd.launch.supervisor.supervised_process import RestartPolicy


def test_no_leak_report_of_nanobind_follows_the_last_message():
    """CUDA builds of torch include triton, which uses nanobind and is imported by the first optimizer step."""
    program = """
import contextlib, runpy
with contextlib.suppress(ModuleNotFoundError):
    import triton
runpy.run_module("gosgd", run_name="__main__")
"""
    done = subprocess.run([sys.executable, "-c", program, "recipes", "copy", "digit"], capture_output=True, text=True)
    assert "did you mean 'digits'" in done.stderr.splitlines()[-1]


def test_internal_value_error_prints_traceback_and_exits_1(capsys, monkeypatch):
    monkeypatch.setattr(recipes, "recipes", partial(max, []))
    assert run(["recipes", "list"]) == 1
    *trace, last = capsys.readouterr().err.splitlines()
    assert trace[0] == "Traceback (most recent call last):"
    assert last.startswith("ValueError: max()")


@pytest.mark.parametrize(
    ("statement", "code", "last"),
    [
        ("raise KeyError('mine')", 1, "KeyError: 'mine'"),
        ("raise BrokenPipeError('theirs')", 1, "BrokenPipeError: theirs"),
        ("raise ValueError('no points')", 2, "gosgd: own.yaml:2: data: no points ({folder}/parts.py, line 2)"),
        ("import json; json.loads('')", 2, "gosgd: own.yaml:2: data: Expecting value: .* ({folder}/parts.py, line 2)"),
    ],
)
def test_exception_in_user_code_reports_source_line(job, capsys, statement, code, last):
    (job / "parts.py").write_text(f"def points():\n    {statement}\n")
    assert main(["train", "own.yaml", "model={name: mlp}"]) == code
    err = capsys.readouterr().err
    assert f'{job}/parts.py", line 2, in points' in err or code == 2
    before, _, after = last.format(folder=job).partition(".* ")
    assert err.splitlines()[-1].startswith(before) and err.rstrip().endswith(after)


def test_user_code_failure_on_rank_0_propagates_to_waiting_hosts(job):
    (job / "parts.py").write_text("def points():\n    open('no/such/file')\n")
    hosts, directory = Hosts(HashStore(), b"key", "job", ((0,), (1,)), (0,)), ShmDirectory.create(2, 2)
    program = YamlJobDefinition(config="own.yaml", overrides=["model={name: mlp}"], workers=2, resume="never")
    try:
        with pytest.raises(FileNotFoundError):
            _plan_as_rank_0(program, Job(0, 2, 0, directory, False, hosts))
        with pytest.raises(ValueError, match="on the node of rank 0: the job has not started"):
            _accept_or_reject_job(program, hosts, 1)
    finally:
        directory.remove()


def test_deleted_working_directory_is_reported(tmp_path, monkeypatch, capsys):
    (tmp_path / "removed").mkdir()
    monkeypatch.chdir(tmp_path / "removed")
    (tmp_path / "removed").rmdir()
    assert run(["validate", "digits"]) == 2
    assert capsys.readouterr().err == (
        "gosgd: the working directory no longer exists; "
        "cd to an existing directory (if it was recreated, cd into it again)\n"
    )


def test_validate_rejects_invalid_exchange_options(job, capsys):
    assert run(["validate", "small.yaml", "exchange={method: easgd, alpha: 0.7}"]) == 2
    assert "exchange: got alpha=0.7 for 2 workers" in capsys.readouterr().err
    assert run(["validate", "small.yaml", "exchange={method: easgd, beta: 1.2}", "--workers=4"]) == 0


def test_error_message_is_limited_to_two_lines_and_recoverable_from_log(capsys):
    print_message("one\n\ntwo\nthree")
    text = capsys.readouterr().err
    assert text == "gosgd: one\ntwo three\n"
    assert last_logged_message(f"noise\ngosgd: earlier\n{text}") == "one\ntwo three"
    assert last_logged_message("noise") == ""


@pytest.mark.parametrize("where", ["True", "'RANK' in os.environ"], ids=["launcher", "worker"])
def test_sys_exit_with_string_prints_it_and_exits_1(job, capsys, where):
    checked = f"def points():\n    if {where}:\n        raise SystemExit('train.bin is missing')\n"
    (job / "parts.py").write_text(PARTS.replace("def points():\n", checked))
    assert main(["train", "own.yaml", "run.restarts=0"]) == 1
    assert "gosgd: train.bin is missing\n" in capsys.readouterr().err


def test_restart_backoff_stays_capped_after_thousands_of_failures():
    policy = RestartPolicy(restarts=100_000)
    assert [policy.failed(0.0, 0) for _ in range(3000)][-1] == 8.0


def test_failures_without_step_progress_count_as_consecutive():
    policy = RestartPolicy(restarts=2)
    assert [policy.failed(100.0 * at, step) for at, step in enumerate([5, 9, 9, 9], 1)] == [0.0, 0.0, 1.0, None]


def test_steps_repeated_after_restart_do_not_count_as_progress(job):
    plan = make_plan(read_run_config("small.yaml", ["exchange={method: none}"], 1), "never")
    directory = ShmDirectory.create(1, 1)
    try:
        with ProgressBar(plan, directory) as progress:
            for _ in range(2):
                with contextlib.closing(SharedMemory(directory, 0, VectorSpec(8))) as worker:
                    worker.words[control_block.PROCESS_STEPS] = worker.words[control_block.STEP] = 20
                    worker.appear()
                assert progress.step() == 20
    finally:
        directory.remove()


@pytest.mark.parametrize(("name", "expected"), [("slow worker", "only letters, digits"), ("[a]", "text")])
def test_invalid_run_name_gets_readable_message(job, capsys, name, expected):
    assert run(["validate", "small.yaml", f"name={name}"]) == 2
    assert f"expected {expected}" in capsys.readouterr().err
