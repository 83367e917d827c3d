"""The benchmarks of simulated time run at a small size."""

import json
import subprocess
import sys

import pytest
from support.commands import ROOT

from benchmarks.common.network_namespaces import why_none

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def results_of(name, tmp_path, *options):
    command = [sys.executable, "-m", f"benchmarks.simulation.{name}", "--quick", "--json", tmp_path / "out.json"]
    subprocess.run([*command, *options], cwd=ROOT, check=True)
    return json.loads((tmp_path / "out.json").read_text())["results"]


def test_a_synchronous_job_has_the_same_loss_on_hosts_and_in_simulated_time(tmp_path):
    if reason := why_none():
        pytest.skip(reason)
    found = results_of("fidelity", tmp_path)["persyn"]
    assert found["simulated loss"] == pytest.approx(found["real loss"], rel=1e-4)
    assert found["ratio without the link model"] < found["ratio"]


def test_a_calibration_finds_no_more_bandwidth_and_no_shorter_steps_than_were_set(tmp_path):
    if reason := why_none():
        pytest.skip(reason)
    found = results_of("calibration", tmp_path)["200 Mbit/s"]
    assert 0 < found["Mbit/s of host 1"]["ratio"] < 1.1 and found["step time of host 1"]["ratio"] > 0.99
    assert found["s per step of persyn"]["gosgd"] > found["step time of host 1"]["gosgd"]


def test_the_overhead_is_measured_in_pairs(tmp_path):
    ((normal, simulated),) = results_of("overhead", tmp_path)["gosgd"]
    assert normal > 0 and simulated > 0


def test_repeats_in_simulated_time_have_one_result(tmp_path):
    assert results_of("repeats", tmp_path)["gosgd"][0] == 1


@pytest.mark.parametrize("options", [[], ["--dataset", "cifar10"]], ids=["mnist", "cifar10"])
def test_each_method_is_tuned_and_then_tested(options, tmp_path):
    plot = tmp_path / "curves.png"
    found = results_of("time_to_accuracy", tmp_path, *options, "--out", tmp_path / "runs", "--plot", plot)
    assert plot.read_bytes().startswith(b"\x89PNG")
    assert [(row["method"], len(row["accuracy"])) for row in found] == [("GoSGD", 1), ("one worker", 1)]


def test_the_interface_of_a_node_counts_about_the_predicted_bytes(tmp_path):
    if reason := why_none():
        pytest.skip(reason)
    assert 0.6 < results_of("nodes", tmp_path)["hierarchical_overlap"]["ratio of bytes"] < 1.4


def test_the_automatic_rate_is_measured_under_torchrun_and_in_simulated_time(tmp_path):
    if reason := why_none():
        pytest.skip(reason)
    found = results_of("automatic_rate", tmp_path)
    assert all(2 < found[run]["Mbit/s"] < 24 for run in ("real", "plain TCP")), "the links have 16 Mbit/s"
    assert 0.4 < found["simulated"]["MB per step"] < 1


def test_the_all_reduce_model_has_the_documented_error(tmp_path):
    assert results_of("nccl", tmp_path)["ALCF Polaris"]["1024"] == pytest.approx(-0.28, abs=0.005)
