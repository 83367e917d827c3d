"""The parts of the GPU benchmark run at a small size on the CPU, report their results and clean up."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from benchmarks.gpu import __main__ as gpu
from benchmarks.gpu import script_memory

ROOT = Path(__file__).parent.parent.parent


@pytest.mark.nightly
@pytest.mark.slow
def test_every_part_reports_the_metrics_that_its_targets_name(tmp_path, capsys):
    given = [
        "--device",
        "cpu",
        "--parts",
        "memory",
        "exchange",
        "trainer",
        "optimizers",
        "--also",
        "int8",
        "--quick",
        "--json",
        str(tmp_path / "out.json"),
    ]
    gpu.main(given)
    found = json.loads((tmp_path / "out.json").read_text())
    assert found["machine"]["device"] == "cpu"
    (exchange,) = found["results"]["exchange"]
    assert list(exchange["variants"]) == ["none", "ddp", "gossip 0.01", "gossip 0.1", "gossip 0.4", "gossip 1", "int8"]
    assert sum(value for row in exchange["variants"]["int8"]["merged"] for value in row) > 0
    assert min(found["results"]["memory"]["models"]["200k"]["write int8"]) > 0
    assert list(found["results"]["optimizers"]["steps_s"]) == ["adamw", "muon"]
    assert sum(value for row in exchange["variants"]["gossip 1"]["merged"] for value in row) > 0
    said = capsys.readouterr().out
    assert "of the large copy" in said and "over none" in said and "samples/s" in said and "airbench94" in said


@pytest.mark.nightly
@pytest.mark.slow
def test_balanced_sync_is_timed_beside_fully_sync_and_compared_with_one_process_after_a_kill(tmp_path, capsys):
    gpu.main(["--device", "cpu", "--parts", "balanced", "--quick", "--json", str(tmp_path / "out.json")])
    (found,) = json.loads((tmp_path / "out.json").read_text())["results"]["balanced"]
    assert list(found["step_s"]) == ["fully_sync", "balanced_sync"]
    assert [(one["survivors"], one["distance"] < 1e-9) for one in found["after_kill"]] == [(2, True)] * 2
    assert "sums by gloo" in capsys.readouterr().out


@pytest.mark.nightly
@pytest.mark.gpu(devices=2)
@pytest.mark.usefixtures("forked_launchers")
def test_the_memory_of_a_script_is_measured_with_and_without_a_limit(tmp_path):
    script_memory.main(["--quick", "--json", str(tmp_path / "out.json")])
    plain, with_views = json.loads((tmp_path / "out.json").read_text())["results"]
    assert plain["gosgd"]["peak"] <= script_memory.LIMIT * plain["torchrun"]["peak"]
    assert with_views["gosgd_with_limit"]["peak"] < plain["torchrun"]["peak"]


def test_without_a_gpu_the_script_says_so(monkeypatch, capsys):
    monkeypatch.setattr(gpu.torch.cuda, "is_available", lambda: False)
    with pytest.raises(SystemExit) as ended:
        gpu.main(["--parts", "memory"])
    assert ended.value.code == 2 and "without a GPU that torch can use" in capsys.readouterr().err


def test_the_suite_names_its_stages_and_refuses_others():
    suite = ["bash", str(ROOT / "benchmarks" / "gpu" / "suite.sh")]
    shown = subprocess.run([*suite, "--list"], capture_output=True, text=True, check=True).stdout.split()
    stages = "about transport hosts methods progress memory exchange balanced scripts steps training language_model"
    assert shown == [*stages.split(), "profile"]
    wrong = subprocess.run([*suite, "nonsense"], capture_output=True, text=True, check=False)
    assert wrong.returncode == 2
    assert "got stage nonsense, expected one of: about" in wrong.stderr


def test_the_suite_runs_every_file_with_gpu_tests(tmp_path):
    suite = ["bash", ROOT / "benchmarks/gpu/suite.sh", "transport", "hosts", "methods", "scripts"]
    subprocess.run(suite, env=os.environ | {"PYTHON": "echo", "OUT": str(tmp_path)}, capture_output=True, check=True)
    marked = {path.stem for path in ROOT.glob("tests/**/test_*.py") if re.search(r"mark\.gpu", path.read_text())}
    assert {path.stem for path in tmp_path.glob("test_*.log")} == marked
