"""The settings and step counts that `gosgd compare` plans for each method, checked without training."""

import pytest
import torch

from gosgd.configs.loader import load, with_values
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.compare.rows import POWERSGD, Planner
from gosgd.launch.jobs.yaml_plan import check_settings
from gosgd.trainers.config import RunConfig

ROWS = ["DDP", "DDP bf16", "DDP PowerSGD", "GoSGD", "PerSyn", "async_diloco", "one worker", "no communication"]
NODES = {"run.workers": 2, "train.replicate": 4, "data.batch_size": 16, "simulate.workers_per_node": 1}


def planner(*overrides, layout=None):
    job = load("slow_cluster", ["train.steps=200", "simulate.jitter=0", "simulate.latency=0", *overrides], RunConfig)
    return Planner(job, FlatParameters(torch.nn.Linear(256, 256, bias=False, device="meta")), layout or {}, 1)


def planned(*overrides, **options):
    made = planner(*overrides, **options)
    runs = {row.method: with_values(made.job, made.variant(row)) for row in made.default_rows()}
    for loaded in runs.values():
        check_settings(loaded)
    return {name: loaded.config for name, loaded in runs.items()}


def test_each_row_gets_the_steps_and_the_schedule_that_fit():
    runs = planned("optimizer.schedule={name: multistep, warmup: 20, milestones: [100, 0.75]}")
    assert list(runs) == ROWS
    # DDP sends 2 x 7/8 x 500 MB at 125 MB/s, starting a third of the way into the step.
    steps = [runs[name].train.steps for name in ("DDP", "DDP bf16", "GoSGD", "one worker")]
    assert steps == pytest.approx([200 // (7 + 1 / 3), 200 // (3.5 + 1 / 3), 200, 200], abs=1)
    assert (runs["DDP"].optimizer.schedule.warmup, runs["DDP"].optimizer.schedule.milestones) == (3, [14, 0.75])


@pytest.mark.parametrize(
    ("bandwidth", "tau", "compress"), [("100Gbit/s", 2, None), ("1Gbit/s", 2, "int8"), ("30Mbit/s", 8, "sign")]
)
def test_persyn_is_compressed_as_the_link_requires(bandwidth, tau, compress):
    run = planned(f"simulate.bandwidth={bandwidth}")["PerSyn"]
    assert (run.exchange.tau, run.exchange.compress) == (tau, compress) and run.train.steps >= 195


def test_powersgd_spends_a_larger_budget_on_its_rank_once_it_has_twice_the_steps():
    rows = [planner().row(POWERSGD, factor) for factor in (1, 2, 4)]
    ranks = [row.settings["exchange"]["compress"]["rank"] for row in rows]
    assert 1 < ranks[0] == ranks[1] < ranks[2] and rows[2].steps == 400


def test_a_custom_topology_is_a_row_of_its_own():
    runs = planned("exchange={method: matrix, schedule: ring, tau: 8}")
    assert list(runs) == [*ROWS, "this job"] and runs["this job"].train.steps == 100


def test_methods_with_local_steps_merge_the_gpus_of_a_node_only_on_a_slow_link():
    runs = planned("simulate.workers_per_node=4", layout=NODES)
    assert [runs[name].train.replicate for name in ROWS] == [1, 1, 1, 4, 4, 4, 1, 4]
    runs = planned("simulate.workers_per_node=4", "simulate.bandwidth=100Gbit/s", layout=NODES)
    assert {run.train.replicate for run in runs.values()} == {1}


def test_one_worker_is_the_fastest_one():
    runs = planned("run.workers=2", "simulate.step_time=[2, 1]", "simulate.bandwidth=[1Gbit/s, 2Gbit/s]")
    assert [runs[name].train.steps for name in ("GoSGD", "one worker", "no communication")] == [200, 266, 133]
