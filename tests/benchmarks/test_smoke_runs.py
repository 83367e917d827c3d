"""Smoke runs of the benchmarks whose command no other test runs."""

import json
import math

import pytest
from support.tiny_pretrained import TEXTS, make_model

from benchmarks.accuracy import orthogonal_updates, pretrained
from benchmarks.common import network_namespaces, wireguard
from benchmarks.faults import bad_gradient, disturbed_job, lost_training, tunnel
from benchmarks.headline import __main__ as headline
from benchmarks.progress import __main__ as progress
from benchmarks.scripts import diagnosis_cost, hangs, overhead
from benchmarks.scripts.public import __main__ as public
from benchmarks.scripts.recovery import __main__ as recovery
from benchmarks.simulation import verdict
from benchmarks.speed import checkpoint, corpora, gossip_cost, hosts, peer_rules, scaling, tables

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.fixture
def quick(tmp_path):
    return ["--quick", "--json", str(tmp_path / "out.json")]


@pytest.fixture
def results(tmp_path):
    return lambda: json.loads((tmp_path / "out.json").read_text())["results"]


@pytest.mark.usefixtures("started")
def test_fine_tuning_lowers_the_loss_of_a_pretrained_model(quick, results, tmp_path):
    model, text = tmp_path / "model", tmp_path / "text.txt"
    make_model(model)
    text.write_text("\n\n".join(TEXTS * 5))
    pretrained.main([*quick, "--tasks=text", f"--text={text}", f"--text-model={model}"])
    before, gossip, synchronous = (row["loss"] for row in results())
    assert max(gossip, synchronous) < before


def test_gosgd_and_ddp_are_compared_with_and_without_orthogonalized_updates(quick, results, tmp_path):
    orthogonal_updates.main([*quick, f"--out={tmp_path}"])
    assert len({row["loss"] for row in results()}) == 4


def test_saving_is_compared_with_hashing_and_writing(quick, results):
    checkpoint.main(quick)
    assert min(results()["ratio to the slower baseline"]) > 0


def test_a_short_job_has_only_its_final_checkpoint(quick, results):
    checkpoint.main([*quick, "--job-seconds=1"])
    assert results()["checkpoints complete at, s"] == []
    assert results()["disk per worker, MB"] == pytest.approx(12, rel=0.05)


def test_a_job_that_is_killed_before_its_first_checkpoint_loses_all_training(quick, results):
    lost_training.main(quick)
    assert min(results()["persyn"].values()) >= 1


def test_peer_rules_are_compared_with_gosgd(quick, results):
    peer_rules.main(quick)
    assert [row["method"] for row in results() if row["ms"][0] > 0] == [*peer_rules.METHODS]


def test_only_the_job_with_a_nan_gradient_recovers(quick, results):
    bad_gradient.main(quick)
    assert {run["faulty"]: run["recoveries"] > 0 for run in results()["runs"]} == {False: False, True: True}


def test_a_job_with_failures_is_compared_with_one_without(quick, results, tmp_path):
    disturbed_job.main([*quick, f"--plot={tmp_path / 'steps.png'}"])
    assert results()["steps"] > 0
    assert results()["figures_undisturbed"]["accuracy"] > 0.5
    assert (tmp_path / "steps.png").exists()


@pytest.mark.usefixtures("started")
def test_hosts_in_a_tunnel_end_with_the_same_model(quick, results):
    if reason := network_namespaces.why_none() or wireguard.why_none():
        pytest.skip(reason)
    tunnel.main(quick)
    assert results()["same_model"]
    assert all(sent["in_tunnel"] > sent["outside"] for sent in results()["sent_bytes"].values())


@pytest.mark.skipif(bool(network_namespaces.why_none()), reason=network_namespaces.why_none())
def test_the_finish_on_a_slow_link_takes_at_least_one_model_copy(quick, results, monkeypatch):
    monkeypatch.setattr(hosts.slow_link, "_HOSTS", 2)
    hosts.main([*quick, "--slow-link=4"])
    found = results()["slow_link"]
    assert found["gosgd"]["limited"]["finish_s"] > 0.9 * found["copy_s"]
    assert found["async_diloco"]["limited"]["sent_bytes"] > 0


def test_all_launchers_of_the_headline_reach_the_target(quick, results):
    headline.main(quick)
    (row,) = results()["rows"]
    assert [cell["reached"] for cell in row["cells"]] == [True] * 3


def test_the_consensus_moves_as_far_as_with_ddp(quick, results, capsys):
    progress.main([*quick, "--timings", "cpu", "never-waits"])
    notes = capsys.readouterr().err
    assert "for never-waits, pass --device cuda" in notes
    (row,) = results()
    assert row["move"] == pytest.approx(1, abs=0.1)


@pytest.mark.usefixtures("forked_launchers")
def test_the_diagnostics_are_timed_on_each_rank(quick, results):
    diagnosis_cost.main(quick)
    assert [rank["calls_ms"] > 0 for rank in results()["ranks"]] == [True, True]


def test_each_launcher_reports_the_line_of_an_early_exit(quick, results):
    hangs.main([*quick, "--limit-s=500"])
    (row,) = results()["mistakes"].values()
    assert [name for name, job in row.items() if job["seconds"] is not None] == list(hangs.LAUNCHERS)


@pytest.mark.usefixtures("forked_launchers")
def test_the_step_time_of_a_script_is_compared_with_torchrun(quick, results):
    overhead.main(quick)
    (ratio,) = results()["ratios"]["median_ms"]
    assert 0 < ratio < math.inf


@pytest.mark.gpu(devices=2)
def test_the_public_script_of_trl_trains(quick, results, tmp_path):
    """Run the TRL script, which is the only public script that needs no cloned repository."""
    public.main([*quick, f"--sources={tmp_path}", "--cases=sft", "--launchers=gosgd", "--limit-s=600"])
    job = results()["sft"]["gosgd"]
    assert job["failure"] is None
    assert math.isfinite(job["loss"])


def test_a_script_has_the_result_of_torchrun_after_a_failure(quick, results):
    """Use a seed that kills a single rank.

    Killing the whole job before its first checkpoint would make it log the same steps twice.
    """
    recovery.main([*quick, "--seed=2"])
    (job,) = results()
    assert job["faults"]["kill"] == 1
    assert job["numbers"] > 0
    assert not job["unequal"]


def test_the_cpu_cost_of_gossip_is_measured_on_one_host_and_on_two(quick, results):
    if reason := network_namespaces.why_none():
        pytest.skip(reason)
    gossip_cost.main(quick)
    assert [case["hosts"] for case in results() if case["ns_per_byte"][0] > 0] == [1, 1, 2, 2]


def test_a_corpus_is_read_twice(quick, results):
    corpora.main([*quick, "--corpora=bytes"])
    (corpus,) = results()
    assert corpus["rows"] > 0
    assert all(corpus["runs"][0][reading]["seconds"] > 0 for reading in ("first", "cached"))


def test_a_table_is_read_by_gosgd_and_by_pandas(quick, results):
    tables.main(quick)
    assert {row["reader"]: row["rows"] for row in results()} == {"gosgd": 2000, "pandas": 2000}


def test_the_cost_per_byte_is_printed(quick, capsys):
    scaling.main(quick)
    assert scaling.table() in capsys.readouterr().out


@pytest.mark.usefixtures("started")
def test_the_winner_of_a_comparison_and_its_baseline_train_on_hosts(quick, results):
    if reason := network_namespaces.why_none():
        pytest.skip(reason)
    verdict.main(quick)
    assert [run["row"] for run in results()["runs"]] == [results()["verdict"][key] for key in ("best", "baseline")]
