"""Messages, PowerSGD and orthogonalization take simulated time, in training and in predictions alike."""

import json
from pathlib import Path
from statistics import fmean

import pytest
from support.commands import main
from support.run_files import lines
from support.simulated_jobs import command, train

STEPS = 24
WRITE, MERGE, POWERSGD, ORTHOGONALIZE = 0.25, 0.125, 0.5, 0.75
JOB = [
    "model.hidden=[4096]",  # large enough that the headers and the padding of messages do not matter
    "optimizer={name: sgd, lr: 0.01}",
    f"train={{steps: {STEPS}, stop: each}}",
    "run={workers: 3, dir: run, log_every: 100, eval_every: 0, tensorboard: false}",
    f"simulate={{step_time: 1, write_time: {WRITE}, merge_time: 125ms, powersgd_time: {POWERSGD}}}",
    f"simulate.orthogonalize_time={ORTHOGONALIZE}",
]
BOTH = WRITE + MERGE
# The links are unlimited, so a step takes one second and the computation that the method needs.
CASES = {
    "ddp": ("fully_sync", BOTH),
    "powersgd": ("fully_sync, compress: powersgd", BOTH + POWERSGD * (STEPS - 2) / STEPS),
    "balanced": ("balanced_sync", BOTH),
    "persyn": ("persyn, tau: 4", BOTH / 4),
    "overlapped": ("persyn, tau: 4, blocks: 4, overlap_steps: 1", BOTH / 4),
    "compressed": ("persyn, tau: 4, compress: int4", 2 * 2 / 3 * BOTH / 4),  # two rounds with 2 of 3 shards
    "ring": ("matrix, schedule: one_peer_exponential", BOTH),
    "gosgd": ("gosgd, rho: 1, compress: int8", BOTH),
    "p2p": ("p2p, tau: 4", 2 * BOTH / 4),  # a request and a reply
    "downpour": ("downpour, n_push: 2, n_fetch: 4", WRITE / 2 + MERGE / 4),
    "async_diloco": ("async_diloco, period: 6", (WRITE + ORTHOGONALIZE + 3 * MERGE) / 6),
    "none": ("none", 0),
}


def predicted_step_s(capsys, *overrides):
    capsys.readouterr()
    assert main(["explain", *command("run", *JOB, *overrides)[1:], "--json"]) == 0
    return json.loads(capsys.readouterr().out)["cluster"]["this"]["step_s"]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gosgd.gossip.analysis.expected_error._MAX_SIMULATED_EVENTS", 0)


@pytest.mark.slow
@pytest.mark.in_ci("powersgd", "compressed", "gosgd")
@pytest.mark.parametrize("case", CASES)
def test_a_job_and_its_prediction_pay_for_their_messages(case, capsys):
    method, extra_s = CASES[case]
    exchange = f"exchange={{method: {method}}}"
    train("run", *JOB, exchange)
    seconds = fmean(lines(file)[-1]["simulated_seconds"] for file in Path("run/workers").glob("*/metrics.jsonl"))
    assert seconds / STEPS - 1 == pytest.approx(extra_s, rel=0.15)
    assert predicted_step_s(capsys, exchange) - 1 == pytest.approx(extra_s, rel=0.05)


@pytest.mark.slow
@pytest.mark.in_ci("ddp")
@pytest.mark.parametrize("case", ["ddp", "balanced", "gosgd", "none"])
def test_orthogonalization_lengthens_every_step(case, capsys):
    method, extra_s = CASES[case]
    overrides = f"exchange={{method: {method}}}", "train.orthogonalize=true"
    expected_s = 1 + ORTHOGONALIZE + extra_s
    assert train("run", *JOB, *overrides)["simulated_seconds"] / STEPS == pytest.approx(expected_s, rel=0.02)
    assert predicted_step_s(capsys, *overrides) == pytest.approx(expected_s, rel=0.02)


@pytest.mark.parametrize(
    ("compress", "extra_s"),
    [
        ("null", 1),
        ("bfloat16", 2),
        ("{name: powersgd, rank: 3}", 1 + 20),
        ("{name: powersgd, rank: 10}", 1 + 60),
        ("{name: powersgd, rank: 1, dtype: bfloat16}", 1 + 7),
    ],
)
def test_a_job_pays_the_time_of_its_own_format_and_rank(compress, extra_s, capsys):
    times = "write_time: {none: 1, bfloat16: 2s}, powersgd_time: {rank1: 10, rank5: 30, rank2_bfloat16: 7}"
    overrides = f"exchange={{method: fully_sync, compress: {compress}}}", f"simulate={{step_time: 1, {times}}}"
    assert predicted_step_s(capsys, *overrides, "train.steps=1000000") == pytest.approx(1 + extra_s, rel=1e-4)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["simulate.write_time=-1"], "got -1, expected 0 or more seconds"),
        (["simulate.merge_time={none: soon}"], "got 'soon', expected 0 or more seconds"),
        (["simulate.powersgd_time={four: 1}"], "got the key 'four', expected one such as rank4"),
        (["simulate.write_time={none: 1}", "exchange.compress=int8"], "got times for none, expected one for int8"),
    ],
)
def test_invalid_times_are_rejected(overrides, message, capsys):
    assert main([*command("run", *overrides), "--dry-run"]) == 2
    assert message in capsys.readouterr().err
