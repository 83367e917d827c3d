"""The settings and step counts that `gosgd compare` plans for each method, checked without training."""

import math
from types import SimpleNamespace

import pytest
import torch

from gosgd.configs.loader import load, with_values
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.compare.baseline_search import BaselineSearch
from gosgd.launch.experiments.compare.planner import JobTraits, Planner
from gosgd.launch.experiments.compare.results import Result
from gosgd.launch.experiments.compare.rows import LATE_POWERSGD, METHOD_NAMES, POWERSGD, select_rows
from gosgd.launch.experiments.compare.schedules import RateCurve
from gosgd.launch.experiments.compare.study import Outcome
from gosgd.launch.experiments.report.run_reader import RunData
from gosgd.launch.experiments.sweep.tuning import Metric
from gosgd.launch.jobs.yaml_plan import check_settings
from gosgd.trainers.config import RunConfig

LOCAL = ["GoSGD", "Async DiLoCo", "PerSyn", "No communication"]
ROWS = [*LOCAL, "DDP", "DDP (bfloat16)", "One GPU", "DDP (accumulation)", POWERSGD, LATE_POWERSGD]
NODES = {"run.workers": 2, "train.replicate": 4, "data.batch_size": 16, "simulate.workers_per_node": 1}


def planner(*overrides, layout=None, **options):
    job = load("slow_cluster", ["train.steps=200", "simulate.jitter=0", "simulate.latency=0", *overrides], RunConfig)
    flat = FlatParameters(torch.nn.Linear(256, 256, bias=False, device="meta"))
    return Planner(job, flat, JobTraits(layout or {}, **options))


def planned(*overrides, **options):
    made = planner(*overrides, **options)
    runs = {row.method: with_values(made.job, made.variant(row)) for row in made.rows(select_rows([]))}
    for loaded in runs.values():
        check_settings(loaded)
    return {name: loaded.config for name, loaded in runs.items()}


def test_each_row_gets_the_steps_and_the_schedule_that_fit():
    runs = planned("optimizer.schedule={name: multistep, warmup: 20, milestones: [100, 0.75]}")
    assert list(runs) == ROWS
    # DDP sends 2 x 7/8 x 500 MB at 125 MB/s, starting a third of the way into the step.
    steps = [runs[name].train.steps for name in ("DDP", "DDP (bfloat16)", "GoSGD", "One GPU")]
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


@pytest.mark.parametrize("method", ["DDP", "DDP (accumulation)", POWERSGD, "One GPU", "PerSyn"])
def test_each_row_pays_once_for_the_orthogonalization_that_all_share(method):
    def plan(seconds):
        made = planner(
            f"simulate.orthogonalize_time={seconds}", "simulate.bandwidth=4Gbit/s", batch_key="data.batch_size"
        )
        made.optimizer_settings = {"train.orthogonalize": True}
        row = made.row(method)
        return row, with_values(made.job, made.variant(row)).config.simulate

    (free, _), (row, simulate) = plan(0), plan(0.01)
    assert row.settings["exchange"] == free.settings["exchange"] and row.step_s - free.step_s == pytest.approx(
        0.01, rel=0.1
    )
    assert simulate.orthogonalize_time == (0 if row.shortcut else 0.01)  # the step time of a shortcut includes it


def test_a_custom_topology_is_a_row_of_its_own():
    runs = planned("exchange={method: matrix, schedule: ring, tau: 8}")
    assert list(runs) == ["Mixing matrix", *ROWS] and runs["Mixing matrix"].train.steps == 100


def test_methods_with_local_steps_merge_the_gpus_of_a_node_only_on_a_slow_link():
    runs = planned("simulate.workers_per_node=4", layout=NODES)
    assert [name for name, run in runs.items() if run.train.replicate == 4] == LOCAL
    runs = planned("simulate.workers_per_node=4", "simulate.bandwidth=100Gbit/s", layout=NODES)
    assert {run.train.replicate for run in runs.values()} == {1}


def test_one_worker_is_the_fastest_one():
    runs = planned("run.workers=2", "simulate.step_time=[2, 1]", "simulate.bandwidth=[1Gbit/s, 2Gbit/s]")
    assert [runs[name].train.steps for name in ("GoSGD", "One GPU", "No communication")] == [200, 266, 133]


def test_one_node_is_the_fastest_one():
    run = planned("run.workers=4", "simulate.workers_per_node=2", "simulate.step_time=[1, 4, 2, 2]")["One node"]
    assert (run.exchange.method, run.run.workers, run.simulate.step_time) == ("fully_sync", 2, [2, 2])
    assert run.train.steps == int(200 * 4 / (1 + 1 / 4 + 1 / 2 + 1 / 2) / 2)


def test_ddp_accumulates_only_where_the_link_is_the_limit():
    run = planned()["DDP (accumulation)"]
    # Only the last backward pass hides a part of the 3.5 s in which 2 x 7/8 x 250 MB are sent.
    assert (run.train.grad_accum_steps, run.simulate.step_time) == (2, 2)
    assert run.train.steps == pytest.approx(200 // (2 + 3.5 - 2 / 3), abs=1)
    for bandwidth in ("100Gbit/s", "10Mbit/s"):  # the latter does not allow one step
        assert planner(f"simulate.bandwidth={bandwidth}").row("DDP (accumulation)").batches == 8


def test_one_gpu_with_accumulation_has_the_steps_and_the_batch_of_ddp_after_as_much_time_as_there_are_gpus():
    made = planner()
    row = made.row("One GPU (accumulation)", made.factor_for_all_samples("One GPU"))
    assert (row.budget_s, row.steps, row.settings["train.grad_accum_steps"]) == (8 * 200, 200, 8)


def test_a_pooled_baseline_keeps_its_global_batch_its_steps_and_its_time():
    whole, pooled = (
        planned("simulate.workers_per_node=4", layout=NODES, batch_key=key) for key in (None, "data.batch_size")
    )
    for name, run in pooled.items():
        batches = [one.run.workers * one.data.batch_size * one.train.grad_accum_steps for one in (run, whole[name])]
        assert batches[0] == batches[1] and run.train.steps == whole[name].train.steps
        assert run.run.workers * run.train.replicate <= 2
    assert pooled["DDP"].simulate.step_time == pytest.approx(7 + 1 / 3, rel=0.01)  # as 8 GPUs in a ring


def test_powersgd_is_timed_by_the_real_shapes_with_a_rank_in_proportion_to_the_width():
    shapes = "simulate.model_shapes={1024x1024: 100, 1024x1: 50}", "simulate.model_size=419635200B"
    made = planner(*shapes, "simulate.bandwidth=100Mbit/s", real_steps=200_000)
    row = made.row(POWERSGD)
    rank = row.powersgd["rank"]
    assert made.real_rank(rank) == 4 * rank

    def step_s(rank):
        exact_share = 2 / 1000 / row.steps  # the real job has two uncompressed steps in 1,000 times as many
        values = exact_share * 104_908_800 + (1 - exact_share) * (100 * 2048 * rank + 50 * 1024)
        return 1 + 2 * 7 / 8 * 2 * values / 12.5e6

    assert row.planned_s == pytest.approx(row.steps * step_s(4 * rank), rel=1e-4)
    assert row.same_rank_share == pytest.approx(step_s(rank) / step_s(4 * rank), rel=1e-4)


def test_powersgd_also_starts_after_the_warmup_and_pays_for_it():
    early, late = (planner("optimizer.schedule.warmup=40").row(name, 2) for name in (POWERSGD, LATE_POWERSGD))
    assert late.powersgd == early.powersgd | {"start_step": round(late.steps / 5)}
    assert late.step_s == pytest.approx(0.8 * early.step_s + 0.2 * (1 + 3.5), rel=0.01)
    assert LATE_POWERSGD not in planned("optimizer.schedule.warmup=0")


def test_methods_with_a_server_exchange_as_rarely_as_its_link_requires():
    fast, slow = (
        planner(f"simulate.bandwidth={rate}").rows(select_rows(["easgd"]))[0] for rate in ("1Tbit/s", "1Gbit/s")
    )
    assert (fast.method, fast.settings["exchange"]["tau"]) == ("EASGD", 10)
    assert slow.settings["exchange"]["tau"] > 10 and slow.steps >= 2 / 3 * 200


@pytest.mark.parametrize("method", ["easgd", "downpour"])
def test_a_server_that_leaves_only_a_few_steps_gets_longer_periods(method):
    (row,) = planner("simulate.bandwidth=120Mbit/s", "train.steps=600").rows([METHOD_NAMES[method]])
    exchange = row.settings["exchange"]
    assert row.steps > 100 and row.steps >= exchange.get("n_push", exchange.get("tau"))


def test_other_methods_can_be_added_to_the_default_rows():
    rows = planner().rows(select_rows(["default", "easgd", "downpour"]))
    assert [row.method for row in rows] == [*ROWS, "EASGD", "Downpour"]


def test_rows_are_selected_by_their_names_or_their_methods():
    names = ["ddp_bfloat16", "DDP PowerSGD", "async_diloco", "one gpu", "no communication", "fully_sync"]
    assert select_rows(names) == ["DDP (bfloat16)", POWERSGD, "Async DiLoCo", "One GPU", "No communication", "DDP"]


def test_where_a_node_accumulates_faster_than_the_network_sends_it_replaces_the_rows_of_ddp():
    rows = {row.method: row for row in planner("simulate.workers_per_node=4").rows(select_rows([]))}
    full = rows["One node (full batch)"]
    assert (full.steps, full.batches, full.settings["train.grad_accum_steps"]) == (100, 8, 2)
    assert [name for name, row in rows.items() if full.outruns(row)] == ["DDP", "DDP (bfloat16)"]
    fast = planner("simulate.bandwidth=100Gbit/s").rows(select_rows([]))
    assert not any(one.outruns(other) for one in fast for other in fast)


@pytest.mark.parametrize("needed", [1.1, 2.2, 5.5, 11, 15])
def test_a_baseline_whose_score_misleads_the_estimates_is_still_bisected(needed):
    made, tried = planner("run.workers=16"), []

    def result(factor, method="One GPU"):
        loss = 0.0 if factor >= needed else 1 + 1 / factor**8  # each short run suggests that little more is needed
        run = RunData(method, {}, summary={"loss": loss})
        return Result(method, made.row(method, factor), Outcome([run]), Metric("loss", False))

    winner = Result("GoSGD", made.row("GoSGD"), Outcome([RunData("", {}, summary={"loss": 1})]), Metric("loss", False))
    search, attempts = BaselineSearch(SimpleNamespace(planner=made), [result(1)], winner), {1.0: result(1)}
    search._narrow("One GPU", attempts, lambda factor: tried.append(factor) or result(factor))
    low, high = search._bracket(attempts)
    assert low < needed <= high <= 4 / 3 * low and len(tried) <= 5


def curve(steps, rate):
    return RateCurve(steps, [(step / steps, rate(step)) for step in range(steps)])


@pytest.mark.parametrize("steps", [7, 30, 400])
def test_learning_rates_follow_a_schedule_only_if_they_cover_all_of_it(steps):
    def rate(progress):
        return min(10 * progress + 0.01, (1 + math.cos(math.pi * progress)) / 2)

    whole = curve(100, lambda step: rate(step / 100))
    assert curve(steps, lambda step: 3 * rate(step / steps)).follows(whole)
    assert not curve(steps, lambda step: rate(step / 100)).follows(whole)
    assert not curve(steps, lambda step: 0.01).follows(whole)
    assert curve(steps, lambda step: rate(step / steps / 20)).ends_in_warmup and not whole.ends_in_warmup
