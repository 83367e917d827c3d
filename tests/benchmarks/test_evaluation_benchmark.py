"""Smoke test of the evaluation benchmark."""

import json

import pytest

from benchmarks.speed import evaluation


@pytest.mark.nightly
def test_a_sharded_evaluation_is_measured_beside_that_of_one_worker(tmp_path):
    evaluation.main(["--quick", "--json", str(tmp_path / "found.json")])
    results = json.loads((tmp_path / "found.json").read_text())["results"]
    assert len(results["relative_time"]["wall-clock"]) == 2
    assert all(0 < share < 1 for share in results["evaluation_share"]["digits"])
