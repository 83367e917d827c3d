"""The consensus benchmark runs at a small size and reports its results; the measured values are not checked."""

import json

import pytest

from benchmarks.accuracy import consensus


@pytest.mark.nightly
@pytest.mark.slow
def test_the_benchmark_reports_consensus_errors_costs_and_a_run_with_many_workers(tmp_path, capsys):
    arguments = ["--quick", "--repeats", "10", "--json", str(tmp_path / "out.json"), "--plot", str(tmp_path / "f.png")]
    consensus.main(arguments)
    document = json.loads((tmp_path / "out.json").read_text())
    found = document["results"]
    assert {(one["rho"], one["clock"], one["delivery"]) for one in found["levels"]} == {
        (rho, clock, delivery)
        for rho in (0.01, 0.1, 0.4)
        for clock in ("round", "tick")
        for delivery in ("instant", "queued")
    }
    assert all(one["gosgd"][0] > one["persyn_exact"] > 0 < one["gosgd"][1] for one in found["levels"])
    assert {one["method"] for one in found["equal_messages"]} >= {"gosgd", "persyn", "easgd, async", "downpour", "none"}
    assert [one["workers"] for one in found["crowd"]] == [100] * 4 + [10_000] * 4
    assert (tmp_path / "f.png").read_bytes().startswith(b"\x89PNG")
    said = capsys.readouterr().out
    assert "what the thesis says" in said and "us/event" in said
