"""Smoke test of the benchmark that compares communication topologies."""

import json

import pytest

from benchmarks.speed import graphs


@pytest.mark.nightly
def test_an_exchange_is_measured_beside_the_handwritten_one(tmp_path):
    graphs.main(["--quick", "--json", str(tmp_path / "found.json")])
    seconds = json.loads((tmp_path / "found.json").read_text())["results"]["time"]
    assert len(seconds["gosgd"]) == len(seconds["by hand"]) == 2
