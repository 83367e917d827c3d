"""YAML jobs with `p2p` in simulated time."""

import json
import random
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support import quadratic
from support.commands import main
from support.run_files import lines
from support.simulated_jobs import IRREGULAR, command, train

pytestmark = pytest.mark.slow
RECORDING = "exchange={method: p2p, rule: 'support.peer_rules:Recording'}"


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ad_psgd_event_loop(step_times, latency, steps):
    """Simulate AD-PSGD, and return each worker's sent message count at its last step and the final mean weights."""
    ranks = range(len(step_times))
    weights = [torch.zeros(240, dtype=torch.float64) for _ in ranks]
    generators = [random.Random(repr((0, rank, 0))) for rank in ranks]
    inboxes, sent, waiting, finished = [[] for _ in ranks], [0 for _ in ranks], {}, {}

    def send(now, sender, receiver, is_request, values):
        # 3 latencies: announce, request, data.
        inboxes[receiver].append((now + 3 * latency, sender, is_request, values))
        sent[sender] += 1

    def read(now, rank):
        while inboxes[rank] and inboxes[rank][0][0] <= now:
            _, sender, is_request, values = inboxes[rank].pop(0)
            if is_request and rank in waiting and waiting[rank][0] == sender:
                values = (values - waiting.pop(rank)[1]) / 2
            elif is_request:
                values = (values - weights[rank]) / 2
                send(now, rank, sender, False, -values)
            else:
                del waiting[rank]
            weights[rank] = weights[rank] + values

    total = 0
    for now, rank, step in sorted((step_times[r] * step, r, step) for r in ranks for step in range(1, steps + 1)):
        update = quadratic.update(weights[rank], rank)
        weights[rank], total = weights[rank] + update, total + update
        read(now, rank)
        if rank not in waiting:
            partner = generators[rank].choice([peer for peer in ranks if peer != rank])
            waiting[rank] = partner, weights[rank]
            send(now, rank, partner, True, weights[rank])
        if step == steps:
            finished[rank] = sent[rank]
        for idle in sorted(finished):
            read(now, idle)
    return [finished[rank] for rank in ranks], total / len(ranks)


def test_ad_psgd_matches_an_independent_event_loop():
    step_times, latency, steps = [1.0, 1.371, 2.913, 0.773], 0.2046, 30
    train(
        "run",
        "exchange={method: p2p}",
        *quadratic.OVERRIDES,
        f"train={{steps: {steps}, stop: each}}",
        "run.workers=4",
        f"simulate={{step_time: {step_times}, latency: {latency}}}",
    )
    sent, mean = ad_psgd_event_loop(step_times, latency, steps)
    torch.testing.assert_close(load_file("run/final/model.safetensors")["weight"].flatten(), mean, rtol=0, atol=1e-14)
    stats = [lines(Path(f"run/workers/{rank}/metrics.jsonl"))[-1]["exchange"] for rank in range(4)]
    header_bytes = 120
    assert [(one["sent"], one["sent_bytes"]) for one in stats] == [(n, n * (8 * 240 + header_bytes)) for n in sent]


def test_simulated_model_size_scales_tensors_but_not_headers():
    cluster = "simulate={step_time: 1, model_size: 100MB, bandwidth: 50MB/s, latency: 0.25}"
    train("run", "exchange={method: p2p}", "run.workers=2", cluster)
    first, second, *_ = json.loads(Path("run/workers/0/timeline.json").read_text())["send"]
    assert [*first, *second] == pytest.approx([1.5, 3.75, 4.5, 6.75], abs=1e-4)


def test_resume_restores_state_time_and_generator_and_disconnects_all_peers():
    train("run", RECORDING, IRREGULAR)
    before = lines(Path("events-0.jsonl"))
    train("run", RECORDING, IRREGULAR, "train.steps=30", "--resume=auto")
    first, second, *after = lines(Path("events-0.jsonl"))[len(before) :]
    assert [first, second] == [{"lost": 1}, {"lost": 2}]
    assert after[0]["calls"] == after[0]["step"] == len(before)
    assert after[0]["time"] > before[-1]["time"]
    assert not {line["draw"] for line in before} & {line["draw"] for line in after}


def test_mistake_ends_the_job_without_a_restart(capfd):
    rule = "{name: 'support.peer_rules:Mistaken', mistake: attribute}"
    assert main(command("run", f"exchange={{method: p2p, rule: {rule}}}", "simulate=null", "run.workers=2")) == 2
    errors = capfd.readouterr().err
    assert "got message.weight" in errors and "peer_rules.py, line" in errors and "restart" not in errors


def test_consensus_command_runs_the_rule(capsys):
    options = ["--option", "rule=support.peer_rules:Recording", "--option", "schedule=ring"]
    assert main(["consensus", "--methods", "p2p", "--rhos", "0.5", "--workers", "2", "--steps", "6", *options]) == 0
    assert "the rule Recording was executed" in capsys.readouterr().out
    assert [line["step"] for line in lines(Path("events-0.jsonl"))] == [1, 3, 5]
