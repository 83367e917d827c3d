"""The wall-clock comparison with torchft."""

import json
import math
from pathlib import Path

import pytest
from torch import nn

from benchmarks.common.network_namespaces import why_none
from benchmarks.time_to_loss import paced, torchft_worker, wall_clock
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.launch.experiments.sweep.combinations import combinations


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_paced_host_has_the_stragglers_of_the_simulation(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")
    monkeypatch.setenv("RANK", "2")
    (job,) = combinations(str(wall_clock.STUDY), ["variant=GoSGD", "seed=7", "simulate.jitter=0.7"])
    simulated = StepTimes(job.loaded.config.simulate, workers=4, seed=7)
    assert [*map(paced.step_times("0.4", "0.7", "7"), range(5))] == [simulated.of(2, step) for step in range(5)]


def test_the_fragments_of_torchft_are_equal_and_hold_tied_weights_once():
    model = nn.Sequential(*(nn.Linear(size, 1, bias=False) for size in (2, 3, 5, 5)))
    model[3].weight = model[2].weight
    fragments = torchft_worker.equal_fragments(model, 2)
    assert [[weight.numel() for weight in fragment] for fragment in fragments] == [[5], [3, 2]]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.skipif(bool(why_none()), reason=why_none())
def test_wall_clock_time_covers_the_paced_steps_and_the_start():
    Path("text").write_text("to be or not to be, that is the question " * 100)
    wall_clock.main(["--quick", "--simulate", "--text=text", "--json=a.json", "simulate.latency=5ms"])
    (run,) = json.loads(Path("a.json").read_text())["results"]
    assert run["seconds"] > run["training_seconds"] > 2
    assert run["round_trip_ms"] == 10 and run["simulated_loss"] < math.log(256) - 0.1
    assert run["interface_bytes"] > run["sent_bytes"]
    assert run["loss"] < math.log(256) - 0.1
