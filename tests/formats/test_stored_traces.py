"""Traces of all releases can be replayed."""

import json

import numpy as np
import pytest
from support.stored_runs import RUNS, STORED, copy_of, json_of

from gosgd.gossip.analysis.replay import Replay, read_traces
from gosgd.launch.cli.main import main


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in RUNS if any((STORED / name).glob("trace/*"))])
def test_a_trace_is_replayed_to_the_final_weights(name, capsys):
    assert main(["replay", str(STORED / name), "--json"]) == 0
    figures = json.loads(capsys.readouterr().out)
    assert figures["moves"]["update"] == json_of(STORED / name / "final/summary.json")["steps_total"]
    assert figures["moves"].keys() - {"place", "update", "end"}, "the workers have exchanged"
    assert len(figures["workers"]) == 2
    assert figures["largest_relative"] < 1e-5


def test_the_parts_of_a_sharded_server_may_have_served_the_workers_in_different_orders(tmp_path):
    """Worker 0 is served first by server shard 0, and second by shard 1.

    With alpha 0.5, an update averages both sides.
    """
    for rank, at, start, end in ((0, [1, 2], [0, 0], [0, 2]), (1, [2, 1], [8, 8], [4, 4])):
        events = [
            {"do": "begin", "member": [rank, 0], "updates": True, "dimension": 2, "dtype": "float32", "workers": 2},
            {"do": "place", "step": 0, "vector": True},
            {"do": "elastic", "alpha": 0.5, "at": at, "cuts": [0, 1, 2]},
            {"do": "end", "vector": True},
        ]
        (tmp_path / f"{rank}-0.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))
        np.array([start, end], np.float32).tofile(tmp_path / f"{rank}-0.vectors")
    replay = Replay(read_traces(tmp_path))
    replay.run()
    assert [one.largest for one in replay.deviations] == [0, 0]
    assert replay.state["center"].tolist() == [4, 2]
    assert replay.moves["elastic"] == 2


def test_events_of_a_run_on_the_cpu_are_replayed_although_the_first_release_listed_unused_gpus(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = copy_of("8fae1bd/gosgd_events")
    (run / "env.json").write_text(json.dumps(json_of(run / "env.json") | {"devices": ["a GPU"]}))
    assert main(["replay", "run"]) == 2
    resolved = run / "config.resolved.yaml"
    resolved.write_text(resolved.read_text().replace("device: auto", "device: cpu"))
    assert main(["replay", "run"]) == 0
