"""The multi-host benchmarks run at a small size, and the table of `speed.scaling` is up to date."""

import json

import pytest
from support.hosts import why_no_network

from benchmarks.faults import changing_hosts, diloco_hosts, exact_result, join_time
from benchmarks.speed import diloco_cost, hosts, scaling


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
def test_hosts_times_every_variant(tmp_path, capsys):
    hosts.main(["--quick", "--batch", "2", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    assert list(found["cost"]["variants"]) == hosts.VARIANTS
    assert all(one > 0 for lists in found["cost"]["variants"].values() for row in lists["step_s"] for one in row)
    said = capsys.readouterr().out
    assert "DDP over gloo" in said and "gossip bfloat16, rho=0.4" in said


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
@pytest.mark.usefixtures("started")
def test_the_healthy_workers_are_measured_after_every_visit_of_a_host(tmp_path):
    changing_hosts.main(["--quick", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    assert len(found["footprints"]) == 4
    assert found["pause_with_s"] > 0


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
def test_the_time_of_a_join_is_divided_into_start_and_weights(tmp_path):
    """Start the hosts as new interpreters, as the benchmark does, instead of forking them."""
    join_time.main(["--quick", "--json", str(tmp_path / "out.json")])
    (join,) = json.loads((tmp_path / "out.json").read_text())["results"]["joins"]
    assert 0 < join["start_s"] < join["first_step_s"]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
@pytest.mark.usefixtures("started")
def test_the_hosts_that_remain_of_a_diloco_job_have_the_same_model(tmp_path):
    diloco_hosts.main(["--quick", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]["disturbed"]
    assert len(found["steps"]) == 3
    assert found["largest_difference"] < 1e-5


@pytest.mark.slow
def test_the_cost_of_diloco_is_measured_and_counted_for_both_rules(tmp_path):
    diloco_cost.main(["--quick", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    plain, orthogonal = (one["counted"]["flops"] for one in found)
    assert plain == pytest.approx(4 * 2 * (16 + 32) * 198_000, rel=0.02), "four rotations, of two products each"
    assert orthogonal > 2 * plain
    assert all(min(one["exchange_s"]) > 0 for one in found)


def test_the_page_on_scaling_holds_what_the_script_computes():
    page = scaling.PAGE.read_text()
    assert scaling.table() in page
    assert scaling.filled(page) == page, "python -m benchmarks.speed.scaling --page"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
@pytest.mark.usefixtures("started")
def test_three_hosts_end_with_the_model_of_one_process_after_a_partition_and_the_loss_of_a_host(tmp_path):
    exact_result.main(["--quick", "--places", "alone,three_hosts", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    assert found["alone"]["largest_difference"] > 1e-2
    disturbed = found["three_hosts"]
    assert disturbed["largest_difference"] < 1e-9
    assert (disturbed["faults"]["partition"], disturbed["faults"]["lost host"]) == (1, 1)
    assert max(disturbed["sides_that_trained"]) <= 1
