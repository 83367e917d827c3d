"""On multi-GPU nodes, simulated jobs and `gosgd explain` both match analytically computed times."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from support.simulated_jobs import IRREGULAR, command, outcome, train

from gosgd.configs import load
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.cli.main import main
from gosgd.launch.experiments.explain import cluster_view
from gosgd.launch.jobs.cluster_prediction import predict
from gosgd.trainers.config import RunConfig

NODES = ["run.workers=4", "simulate.workers_per_node=2"]
REPLICATED = ["run.workers=2", "train.replicate=2"]
LINKS = "simulate={step_time: 1s, model_size: 1MB, bandwidth: 0.5MB/s, intra_node_bandwidth: 4MB/s, latency: 100ms}"
COPY, INSIDE, LATENCY = 2.0, 0.25, 0.1
"""Seconds to send the weights between nodes and within a node, and the latency."""
ALL_REDUCE = 1.5 * COPY + 2 * LATENCY
OVERLAPPED = "{method: matrix, schedule: ring, tau: 5, overlap_steps: 1}"
CARDS = "simulate.links_per_node=2"
STREAMED = "tau: 5, blocks: 5"
# Each case has the worker layout, the exchange, and a node's model copies sent and seconds taken in five steps.
CASES = {
    "ddp": (NODES, "{method: fully_sync}", 7.5, 5 * (1 + ALL_REDUCE)),
    "replicated ddp": (REPLICATED, "{method: fully_sync}", 7.5, 5 * (1 + ALL_REDUCE)),
    "balanced": (NODES, "{method: balanced_sync}", 7.5, 5 * (1 + ALL_REDUCE + LATENCY)),
    "persyn": (NODES, "{method: persyn, tau: 5}", 1.5, 5 + ALL_REDUCE),
    "hidden persyn": (NODES, "{method: persyn, tau: 5, overlap_steps: 4}", 1.5, 5),
    "ring": (NODES, "{method: matrix, schedule: ring, tau: 5}", 2, 5 + 2 * COPY + LATENCY),
    "overlapped ring": (REPLICATED, OVERLAPPED, 1, 4 * (1 + INSIDE) + COPY + LATENCY + INSIDE),
    "streamed ring": (NODES, f"{{method: matrix, schedule: ring, {STREAMED}}}", 2, 5 + 2 * COPY + 5 * LATENCY),
    "hidden blocks": (NODES, f"{{method: matrix, schedule: ring, {STREAMED}, overlap_steps: 1}}", 2, 5),
    "queued blocks": (
        [*NODES, "simulate.step_time=0.1"],
        f"{{method: persyn, {STREAMED}, overlap_steps: 3}}",
        1.5,
        1.5 * COPY + 10 * LATENCY,
    ),
    "ddp on all cards": ([*REPLICATED, CARDS], "{method: fully_sync}", 7.5, 5 * (1 + ALL_REDUCE)),
    "persyn on one card": ([*REPLICATED, CARDS], "{method: persyn, tau: 5}", 1, 5 + 6 * INSIDE + 2 * (COPY + LATENCY)),
    "ring on one card": ([*REPLICATED, CARDS], OVERLAPPED, 1, 4 * (1 + INSIDE) + 2 * COPY + LATENCY + INSIDE),
    "gosgd on one card": (["run.workers=2", CARDS], "{method: gosgd, rho: 1}", 1.25, 5),
    "gosgd": (NODES, "{method: gosgd, rho: 0.2}", 1.5, 5),
    "saturated gosgd": (NODES, "{method: gosgd, rho: 1}", 2.5, 5),
    "downpour": (NODES, "{method: downpour, n_push: 5, n_fetch: 5}", 4, 5 + 8 * COPY + 4 * LATENCY),
}
RESNET = "simulate={step_time: 100ms, model_size: 102MB, bandwidth: 25Gbit/s, workers_per_node: 8}"


@pytest.fixture(autouse=True)
def job_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command("run")


@pytest.mark.parametrize("case", CASES)
def test_predicted_traffic_and_step_time_match_closed_form(case):
    workers, exchange, copies, seconds = CASES[case]
    run = load("job.yaml", [LINKS, *workers, f"exchange={exchange}"], RunConfig).config
    node_bytes, step_s, _ = predict(run, run.exchange, run.simulate, None)
    assert [5 * node_bytes / 1e6, 5 * step_s] == pytest.approx([copies, seconds])


@pytest.mark.parametrize("buffers", [0, 1024])
def test_predicted_int8_traffic_is_that_of_the_simulated_model(buffers):
    exchange = "exchange={method: gosgd, rho: 0.1, compress: int8, blocks: 7}"
    run = load("job.yaml", [LINKS, "run.workers=2", exchange], RunConfig).config
    model = torch.nn.Linear(1024, 1, bias=False)
    if buffers:
        model.register_buffer("statistics", torch.zeros(buffers))
    node_bytes, *_ = predict(run, run.exchange, run.simulate, FlatParameters(model))
    scales = 1024 / 64
    assert node_bytes == pytest.approx(0.1e6 * (1024 / 4 + scales + buffers) / (1024 + buffers), rel=0.005)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
@pytest.mark.in_ci("ring", "queued blocks")
def test_a_simulated_job_takes_the_predicted_time(case):
    workers, exchange, _, seconds = CASES[case]
    train("run", LINKS, *workers, f"exchange={exchange}", "train.stop=each")
    steps = json.loads(Path("run/workers/0/timeline.json").read_text())["compute"]
    assert steps[17][0] - steps[12][0] == pytest.approx(seconds)


@pytest.mark.slow
def test_hierarchical_peers_stay_inside_their_simulated_node():
    train("run", LINKS, *NODES, "exchange={method: gosgd, rho: 0.5, peers: hierarchical, leave_host: 0}")
    messages = json.loads(Path("run/workers/1/timeline.json").read_text())["send"]
    assert [end - start for start, end in messages[:5]] == pytest.approx([INSIDE] * 5)


@pytest.mark.slow
@pytest.mark.nightly
def test_simulated_gossip_between_ddp_groups_is_reproducible(monkeypatch):
    train("plain", IRREGULAR, "train.replicate=2")
    monkeypatch.setenv("DELAYS", "1")
    train("delayed", IRREGULAR, "train.replicate=2")
    assert outcome("delayed") == outcome("plain")


MATRICES = {
    "overlap": ["exchange={method: matrix, schedule: [[0.5, 0.25], [0.5, 0.75]], tau: 3, overlap_steps: 3}"],
    "blocks": ["exchange={method: matrix, schedule: ring, tau: 3, blocks: 3, overlap_steps: 2}"],
    "blocking blocks": ["exchange={method: persyn, tau: 3, blocks: 3}"],
    "rule": ["exchange={method: matrix, schedule: ring, tau: 3, rule: 'gosgd:Scaffold'}"],
    "function": ["exchange={method: matrix, schedule: random_matching, rule: 'gosgd:GradientTracking'}"],
}


@pytest.mark.slow
@pytest.mark.parametrize("case", MATRICES)
@pytest.mark.in_ci("rule")
def test_replicated_job_with_killed_process_matches_unreplicated_job(case, monkeypatch):
    settings = [*MATRICES[case], "simulate=null", "run.workers=2", "run.checkpoint_every=4", "optimizer.momentum=0.9"]
    train("plain", *settings)
    monkeypatch.setenv("FAULT", "SIGKILL")
    train("replicated", *settings, "train.replicate=2")
    assert Path("victim").exists()
    torch.testing.assert_close(outcome("replicated")[0], outcome("plain")[0], rtol=0, atol=1e-6)


def test_explain_command_accounts_for_all_reduce_overlap_in_ddp_time_estimate():
    run = load("job.yaml", [RESNET, "exchange={method: persyn, tau: 1}", "run.workers=32"], RunConfig).config
    cluster = cluster_view.estimate_costs(run, run.exchange, run.simulate, None)
    ring = 2 * 31 / 32 * 102e6
    assert cluster["ddp"]["inter_node_bytes"] == cluster["this"]["inter_node_bytes"] == pytest.approx(ring)
    assert cluster["this"]["step_s"] == pytest.approx(0.1 + ring / 3.125e9)
    assert 0.11 < cluster["ddp"]["step_s"] < 0.12


def test_explain_command_omits_step_time_if_bandwidth_is_not_given(capsys):
    assert main(["explain", "job.yaml", "simulate=null", "exchange={method: none}", "--workers=4", "--hosts=2"]) == 0
    *_, ddp, note = capsys.readouterr().out.split("\n\n")[0].splitlines()
    assert ddp.split() == ["DDP", "1.54", "kB", "1", "-", "-", "-"]
    assert "--bandwidth" in note


def test_workers_per_node_set_to_gpu_count_is_rejected_for_multi_gpu_workers(capsys):
    assert main(["validate", "job.yaml", LINKS, *REPLICATED, "simulate.workers_per_node=2"]) == 2
    assert "it counts workers, not GPUs" in capsys.readouterr().err


def test_launch_suggests_settings_that_reduce_traffic_below_ddp(capsys):
    def warnings(*overrides):
        exchange = "exchange={method: matrix, schedule: one_peer_exponential}"
        words = ["job.yaml", "simulate=null", exchange, *overrides, "--nodes=4", "--gpus-per-node=8"]
        assert main(["launch", "slurm", *words]) == 0
        shutil.rmtree("runs")
        return [line for line in capsys.readouterr().err.splitlines() if "DDP" in line]

    (line,) = warnings()
    assert "2.37 times as many bytes between nodes as DDP; set train.replicate=8" in line
    assert line.endswith("or exchange.tau=3")
    assert not warnings("train.replicate=8")
    assert not warnings("exchange.tau=3")
