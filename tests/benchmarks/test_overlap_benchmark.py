"""Smoke test of the benchmark for overlapping communication with computation."""

import json
import subprocess
import sys

import pytest
from support.commands import ROOT

from benchmarks.common.network_namespaces import why_none


@pytest.mark.slow
@pytest.mark.nightly
def test_a_step_on_four_hosts_takes_at_least_its_sleeps(tmp_path):
    if reason := why_none():
        pytest.skip(reason)
    command = [sys.executable, "-m", "benchmarks.speed.overlap", "--quick", "--json", tmp_path / "out.json"]
    subprocess.run(command, cwd=ROOT, check=True)
    (seconds,) = json.loads((tmp_path / "out.json").read_text())["results"]["1MB"]["one_peer_overlap"]["seconds"]
    assert seconds >= 0.2
