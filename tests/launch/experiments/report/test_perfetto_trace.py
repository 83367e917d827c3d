"""The exported trace follows Perfetto's rules for assigning slices to tracks and flow arrows to slices."""

import json
from collections import defaultdict
from itertools import pairwise

import pytest
from support import simulated_jobs

from gosgd.launch.experiments.report.timelines import write_trace


@pytest.mark.slow
def test_tracks_are_unique_and_each_arrow_has_exactly_one_slice_at_each_end(tmp_path, monkeypatch):
    """Without a bandwidth limit, messages take no time, and many leave and arrive at the same instant."""
    monkeypatch.chdir(tmp_path)
    simulated_jobs.train("run", "exchange={method: gosgd, rho: 2, blocks: 2}", "simulate.bandwidth=null")
    write_trace(tmp_path / "run", tmp_path / "trace.json")
    events = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
    tracks = defaultdict(list)
    for event in events:
        if event["ph"] == "X":
            tracks[event["tid"]].append(event)
    assert not tracks.keys() & {event["pid"] for event in events}
    for slices in tracks.values():
        assert all(a["pid"] == b["pid"] and a["ts"] + a["dur"] <= b["ts"] for a, b in pairwise(slices))
    arrow_ends = [event for event in events if event["ph"] in ("s", "f")]
    assert len(arrow_ends) > 100
    for end in arrow_ends:
        names = [one["name"] for one in tracks[end["tid"]] if one["ts"] <= end["ts"] < one["ts"] + one["dur"]]
        assert names == ["send" if end["ph"] == "s" else "receive"]
