"""`fully_sync` with `compress` in built-in jobs and loops: weights, resumes, bytes, simulated and predicted time."""

import json
from pathlib import Path

import pytest
from support.commands import main
from support.loop_jobs import SIMULATED, assert_same_weights, summary, train, weights

POWERSGD = "exchange.compress={name: powersgd, rank: 1}"


def stop_and_resume(*settings):
    settings = *settings, "loop.stop_at=4"
    train("resumed", *settings)
    assert not Path("resumed/final/summary.json").exists()
    train("resumed", *settings, "--resume", "auto")


@pytest.mark.slow
@pytest.mark.in_ci("powersgd")
@pytest.mark.parametrize("hook", [pytest.param(POWERSGD, id="powersgd"), "exchange.compress=bfloat16"])
def test_replicated_loops_equal_the_built_in_trainer_and_resume_bitwise(hook, capfd):
    settings = hook, SIMULATED, "train.replicate=2"
    train("built_in", *settings, job="built_in.yaml")
    stop_and_resume(*settings)
    assert "warning" not in capfd.readouterr().err
    assert_same_weights("resumed", "built_in")
    for key in ("simulated_seconds", "sent_bytes_per_worker"):
        assert summary("resumed")[key] == pytest.approx(summary("built_in")[key], rel=1e-6)


@pytest.mark.slow
@pytest.mark.in_ci("gan")
@pytest.mark.parametrize("kind", ["gan", "scaler", "accumulation", "learned"])
def test_loops_resume_bitwise(kind):
    loop = {"name": "loops:gan"} if kind == "gan" else {"name": "loops:classifier", "kind": kind}
    settings = POWERSGD, f"loop={json.dumps(loop)}"
    train("whole", *settings)
    stop_and_resume(*settings)
    assert_same_weights("resumed", "whole")
    assert all(tensor.isfinite().all() for tensor in weights("whole").values())


@pytest.mark.slow
def test_each_module_and_backward_pass_has_its_own_all_reduces():
    cluster = "simulate={step_time: 1, bandwidth: 8kbit/s, latency: 1}"
    train("run", POWERSGD, "loop.name=loops:gan", cluster)
    # PowerSGD compresses each of the generator's two 48-element matrices, and the critic's one, to 14 numbers. The
    # critic has three backward passes per step.
    generator, critic = 2 * 110 + 12 * (110 - 2 * 34), 2 * 65 + 40 * (65 - 34)
    all_reduces = 2 + 12 * 3 + 2 + 40 * 3
    assert summary("run")["sent_bytes_per_worker"] == 8 * (generator + critic)
    assert summary("run")["simulated_seconds"] == pytest.approx(14 + 8 * (generator + critic) / 1000 + 2 * all_reduces)


@pytest.mark.slow
@pytest.mark.in_ci("powersgd")
@pytest.mark.parametrize("hook", ["powersgd", "float16", "{name: powersgd, dtype: bfloat16, start_step: 20}"])
def test_explain_predicts_the_whole_job_with_another_model_size(hook, capsys):
    settings = (
        f"exchange.compress={hook}",
        "data={name: digits, batch_size: 8}",
        "model={name: mlp, hidden: [64, 64]}",
        "simulate={step_time: 1, bandwidth: 1Gbit/s, latency: 20ms, model_size: 500MB}",
    )
    train("run", *settings, job="built_in.yaml")
    capsys.readouterr()
    assert main(["explain", "built_in.yaml", *settings, "--json"]) == 0
    explained = json.loads(capsys.readouterr().out)
    predicted, scale = explained["cluster"]["this"], 500e6 / explained["vector_bytes"]
    assert 14 * predicted["step_s"] == pytest.approx(summary("run")["simulated_seconds"])
    sent_bytes = scale * summary("run")["sent_bytes_per_worker"]
    assert 14 * predicted["inter_node_bytes"] == pytest.approx(sent_bytes, rel=0.01)  # the tolerance covers padding
    # Sending starts a third of the way into the step. 250 MB take 2 s, and each of 21 buckets adds 40 ms of latency.
    if hook == "float16":
        assert predicted["step_s"] == pytest.approx(1 / 3 + 2 + 0.84, rel=0.02)


@pytest.mark.slow
@pytest.mark.in_ci("*workers*")
@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ("run.workers=3", "error feedback starts at zero"),
        ("train.replicate=2", "error feedback starts at zero"),
        ("exchange.compress.rank=2", "its state starts empty"),
        ("exchange.compress=null", ""),
    ],
)
def test_a_resume_with_other_settings_says_what_it_drops(change, warning, capfd):
    train("run", POWERSGD, "loop.stop_at=4")
    train("run", POWERSGD, change, "--resume", "auto")
    assert warning in capfd.readouterr().err
    assert Path("run/final/summary.json").exists()


def test_a_sharded_model_is_rejected_before_the_job_starts(capsys):
    assert main(["train", "built_in.yaml", POWERSGD, "train.shard=2", "run.dir=run"]) == 2
    assert "FSDP2 does not run DDP's communication hooks" in capsys.readouterr().err
    assert not Path("run").exists()


@pytest.mark.slow
def test_powersgd_is_timed_with_the_shapes_of_the_real_model():
    real_model = "model_size: 4020kB, model_shapes: {500x1000: 2, 1000x1: 3}"
    train("run", POWERSGD, "train.steps=5", f"simulate={{step_time: 1, bandwidth: 1MB/s, {real_model}}}")
    whole, factors = 4 * (2 * 500 * 1000 + 3000), 4 * (2 * (500 + 1000) + 3000)
    buffers = 4_020_000 - whole
    assert summary("run")["simulated_seconds"] == pytest.approx(5 + (2 * whole + 3 * factors + 5 * buffers) / 1e6)
