"""Smoke test of the update-rule benchmark."""

import json

import pytest

from benchmarks.speed import update_rules


@pytest.mark.nightly
def test_rules_are_measured_beside_a_step_without_one(tmp_path):
    update_rules.main(["--quick", "--json", str(tmp_path / "found.json")])
    found = json.loads((tmp_path / "found.json").read_text())["results"]
    assert found["ChocoSign"]["reported"] < found["no rule"]["reported"] / 30
    assert found["ChocoSign"]["copies"] > found["no rule"]["copies"]
