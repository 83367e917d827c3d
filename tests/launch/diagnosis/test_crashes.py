"""Worker crashes are reported with their cause, and a recurring exception is not retried."""

import os
import signal
from pathlib import Path
from unittest import mock

import pytest
import torch
from support.commands import gosgd
from support.remote_objects import until
from support.run_files import lines
from troubled_jobs import launched, line, troubled

from gosgd.extras.run.health.losses import is_damaged
from gosgd.launch.diagnosis.tracebacks import format_user_traceback
from gosgd.utils import usable_memory
from gosgd.utils.patches import wrap
from gosgd.utils.replaced_attributes import REPLACED

FAILING_MODEL = """
import os
from torch import nn

class Failing(nn.Linear):
    def __init__(self, shape, classes):
        super().__init__(64, classes)
        self.calls = 0

    def forward(self, x):
        self.calls += self.training
        if self.calls == 5 and os.environ.get("RANK") == "1":
            raise KeyError("of the user")
        return super().forward(x.flatten(1))
"""


def failures(job):
    return sum(event["event"] == "failure" and event["worker"] == 1 for event in lines(job.run / "events.jsonl"))


@pytest.mark.slow
@pytest.mark.parametrize(("trouble", "where"), [("segfault", ""), ("segfault_in_loader", " in a loader process")])
def test_segfault_report_shows_user_source_line(tmp_path, trouble, where):
    with troubled(tmp_path, f"{trouble}=8") as job:
        job.ends(1)
        job.says(f"worker 1 * (segmentation fault{where} at {line(trouble)}: ctypes.string_at(0)")
    assert "Fatal Python error" in (job.run / "stacks/rank-1.txt").read_text()


@pytest.mark.slow
def test_repeated_exception_at_same_step_fails_job_and_hides_gosgd_frames(tmp_path):
    with troubled(tmp_path, "passing_error=3 bad_shape=6") as job:
        job.ends(1)
        job.says("the same error occurred again at the same step")
        assert failures(job) == 3, "the passing error and the first of the others are restarted"
        assert job.output.count("shapes cannot be multiplied") == 1
        assert "# forward" in job.output and "# model" in job.output and "gosgd/" not in job.output
    assert "torch_training.py" in (job.run / "stacks/rank-1.txt").read_text()
    assert (job.run / "checkpoints/consensus.safetensors").exists()


@pytest.mark.slow
def test_train_command_fails_when_same_exception_recurs_at_same_step(tmp_path):
    (tmp_path / "failing.py").write_text(FAILING_MODEL)
    given = ["model={name: 'failing:Failing'}", "exchange={method: fully_sync}", "run.dir=run", "run.tensorboard=false"]
    with launched(tmp_path, "train", "digits", *given, "--workers=2") as job:
        job.ends(1)
        job.says("worker 1 failed with exit code 1; the same error occurred again at the same step")


def in_control_group(arguments):
    """Run `gosgd` as if the folder `group` were its cgroup."""
    usable_memory._CGROUP_ROOT, usable_memory._PROC_CGROUP_FILE = Path("group"), Path("group/own")
    return gosgd(arguments)


@pytest.mark.slow
def test_sigkill_is_attributed_to_oom_only_if_cgroup_recorded_oom_kill(tmp_path):
    def kill(counted):
        pid_file = tmp_path / "run/workers/1/pid"
        until(lambda: pid_file.exists() and (tmp_path / "stuck").exists())
        (tmp_path / "stuck").unlink()
        (tmp_path / "group/memory.events").write_text(f"oom 9\noom_kill {counted}\n")
        os.kill(int(pid_file.read_text()), signal.SIGKILL)

    (tmp_path / "group").mkdir()
    for name, text in {"own": "0::/", "memory.max": str(2**32), "memory.events": "oom_kill 7"}.items():
        (tmp_path / "group" / name).write_text(text)
    with troubled(tmp_path, "stuck=3", program=in_control_group) as job:
        kill(counted=8)
        job.says("SIGKILL (out of memory: the kernel has killed it; the job may use 4.0 GiB); restart 1")
        kill(counted=8)
        job.says("worker 1 was killed by SIGKILL; restart 2")


def formatted(call):
    try:
        call()
    except Exception as error:
        return format_user_traceback(error)
    raise AssertionError("no error")


def test_internal_exception_keeps_gosgd_frames_in_traceback():
    assert "losses.py" in formatted(lambda: is_damaged(None))


def test_gosgd_wrapper_frames_are_hidden_in_chained_exceptions():
    class Library:
        def multiply():
            torch.ones(2) @ torch.ones(3)

    def script():
        try:
            Library.multiply()
        except RuntimeError as error:
            raise ValueError("of the user") from error

    with mock.patch.dict(REPLACED, {"library:Library": "multiply"}):
        wrap("library", Library, "multiply")(lambda original: original())
    text = formatted(script)
    assert "torch.ones(2) @ torch.ones(3)" in text and "patches.py" not in text
