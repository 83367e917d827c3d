"""The grace period that torchrun and SLURM allow between SIGTERM and SIGKILL."""

import os
import subprocess
import sys

import pytest
import torch

from gosgd.utils.kill_timeouts import describe_early_kills, likely_grace_s

needs_setting = pytest.mark.skipif(torch.__version__ < (2, 12), reason="torchrun's timeout is fixed")


def test_without_a_launcher_the_whole_grace_period_is_available():
    assert (describe_early_kills(600, "run.grace_s"), likely_grace_s(600)) == ([], 600)


def test_the_warning_has_the_kill_wait_of_the_cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "SLURM kills the workers 30 s" in describe_early_kills(600, "run.grace_s")[0]
    (tmp_path / "scontrol").write_text("#!/bin/sh\necho 'KillOnBadExit = 0'\necho 'KillWait      = 120 sec'\n")
    (tmp_path / "scontrol").chmod(0o700)
    (warning,) = describe_early_kills(600, "run.grace_s")
    assert "SLURM kills the workers 120 s" in warning and "KillWait" in warning
    assert (describe_early_kills(120, "run.grace_s"), likely_grace_s(600)) == ([], 30)


@needs_setting
def test_torchruns_timeout_comes_from_the_environment(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    assert describe_early_kills(30, "run.grace_s") == []
    assert "--shutdown-timeout=90" in describe_early_kills(90, "run.grace_s")[0]
    monkeypatch.setenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "90")
    assert describe_early_kills(90, "run.grace_s") == []


@needs_setting
@pytest.mark.parametrize("option", [["--shutdown-timeout=90"], ["--shutdown_timeout", "90"]])
def test_torchruns_option_comes_from_its_command_line(option):
    child = "from gosgd.utils.kill_timeouts import likely_grace_s; print(likely_grace_s(600))"
    parent = ["sh", "-c", '"$0" -c "$1"; true', sys.executable, child, *option]
    assert subprocess.check_output(parent, env=os.environ | {"TORCHELASTIC_RUN_ID": "job"}) == b"90.0\n"
