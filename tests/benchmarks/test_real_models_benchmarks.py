"""The benchmarks of scripts with real architectures run at a small size."""

import json

import pytest

from benchmarks.scripts import host_traffic, real_models

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def test_mixtral_and_llava_have_the_weights_of_torchrun_without_a_new_start(tmp_path):
    from benchmarks.scripts.architectures.__main__ import main

    main(["--quick", "--json", str(tmp_path / "out.json")])
    results = json.loads((tmp_path / "out.json").read_text())["results"]
    assert [one["error"] < 1e-4 for one in results["models"].values()] == [True, True]
    assert not any("warning" in line for line in results["lines"])


def test_both_launchers_time_a_real_model(tmp_path):
    real_models.main(["--quick", "--json", str(tmp_path / "out.json")])
    (turn,) = json.loads((tmp_path / "out.json").read_text())["results"]["cases"]["equal-vit"]
    assert turn["torchrun"]["step_ms"] > 0 and turn["gosgd"]["step_ms"] > 0


def test_a_constant_buffer_does_not_travel_between_hosts(tmp_path):
    host_traffic.main(["--quick", "--json", str(tmp_path / "out.json")])
    sent = json.loads((tmp_path / "out.json").read_text())["results"]["bytes"]["2"]
    assert 0 < max(sent) < 2**19
