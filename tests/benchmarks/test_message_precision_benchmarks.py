"""The message quantization benchmarks run at a small size and report their results."""

import json

import pytest

from benchmarks.accuracy import fine_tuning
from benchmarks.speed import message_precision, simulation_cost


def test_writing_and_merging_are_timed_beside_a_plain_copy(tmp_path, capsys):
    message_precision.main(["--quick", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    assert 0.26 < found["bytes"]["int8"] / found["bytes"]["float32"] < 0.28
    assert 0.064 < found["bytes"]["modulo"] / found["bytes"]["float32"] < 0.07
    assert {"plain copy", "write int8", "merge int8", "merge bfloat16"} <= found["seconds"].keys()
    assert all(len(seconds) == 2 for seconds in found["seconds"].values())
    assert "merge over copy" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.nightly
def test_a_simulated_job_is_timed_with_and_without_messages(tmp_path, capsys):
    simulation_cost.main(["--quick", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    assert {name: len(seconds) for name, seconds in found.items()} == {"start-up": 1, "none": 1, "modulo": 1}
    assert "over none" in capsys.readouterr().out


def test_fine_tuning_compares_the_wire_dtypes_on_the_same_batches(tmp_path, capsys):
    fine_tuning.main(["--quick", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    losses = {run["wire_dtype"]: run["loss"] for run in found["runs"]}
    assert list(losses) == ["float32", "bfloat16", "int8", "modulo"]
    assert 0 < abs(losses["int8"] - losses["float32"]) < 0.02
    assert losses["float32"] < found["initial_loss"]
    assert "change in int8 steps" in capsys.readouterr().out
