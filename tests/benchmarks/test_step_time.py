"""The step-time benchmark runs both training loops, with and without weight averaging."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.nightly
def test_both_loops_are_timed_in_pairs(tmp_path):
    command = [sys.executable, "-m", "benchmarks.speed.step_time", "--quick", "--json", tmp_path / "times.json"]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True)
    results = json.loads((tmp_path / "times.json").read_text())["results"]
    for workers in ("1", "2"):
        (ours,), (plain,) = results[workers]["gosgd"], results[workers]["plain"]
        assert min(*ours, *plain) > 0


@pytest.mark.nightly
def test_a_loop_job_is_timed_against_the_built_in_trainer(tmp_path):
    command = [sys.executable, "-m", "benchmarks.speed.loop", "--quick", "--json", tmp_path / "times.json"]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True)
    assert float(json.loads((tmp_path / "times.json").read_text())["results"]["fully_sync"]["built-in, ms"]) > 0
