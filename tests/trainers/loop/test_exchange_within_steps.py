"""GoSGD exchanges weights between the micro-batches of a step."""

import json
from pathlib import Path

import numpy as np
import pytest
from support.loop_jobs import summary, train_script, weights
from support.run_files import lines
from support.simulated_jobs import IRREGULAR, outcome, train

STEPS = 6
# After its request, a message arrives 0.3 s into the next step, which is during the second of four micro-batches.
JOB = (
    "exchange={method: gosgd, rho: 1, peers: uniform, compensate: false}",
    f"train={{steps: {STEPS}, grad_accum_steps: 4, stop: each}}",
    "simulate={step_time: 1, latency: 100ms}",
)


def seen(*overrides, **options):
    records = train_script("sees_weights", *JOB, *overrides, **options)
    return np.array([[line["seen"] for line in own] for own in records])


def expected(stale_micro_batches):
    """After each step, the workers are 0.5 below and above their mean, which moves by 1.5."""
    result = np.zeros((2, STEPS, 4)) + 1.5 * np.arange(STEPS)[:, None]
    result[:, 1:, :stale_micro_batches] += np.array([-0.5, 0.5])[:, None, None]
    return result


@pytest.mark.parametrize(("exchange", "stale_micro_batches"), [(True, 2), (False, 4)])
def test_micro_batches_see_the_messages_that_have_arrived_if_the_loop_allows_it(exchange, stale_micro_batches):
    np.testing.assert_allclose(seen(exchange=exchange), expected(stale_micro_batches))
    assert weights("run")["weight"].item() == pytest.approx(1.5 * STEPS)
    assert summary("run")["simulated_seconds"] == pytest.approx(STEPS)


@pytest.mark.slow
def test_a_run_of_an_earlier_release_still_exchanges_once_per_step():
    seen("train.steps=2")
    environment = Path("run/env.json")
    environment.write_text(json.dumps(json.loads(environment.read_text()) | {"first_format_version": 14}))
    resumed = seen("--resume=auto")[:, 2:]
    assert resumed.size and not np.ptp(resumed, axis=2).any()


@pytest.mark.slow
def test_a_step_takes_its_whole_time_if_the_loop_leaves_out_micro_batches():
    assert seen(used=2).shape == (2, STEPS, 2)
    assert summary("run")["simulated_seconds"] == pytest.approx(STEPS)


@pytest.mark.slow
def test_the_processes_of_a_replicated_worker_keep_the_same_weights():
    first, second, *_ = seen("train.replicate=2")
    np.testing.assert_array_equal(first, second)


@pytest.mark.slow
def test_the_built_in_trainer_gets_fresher_messages_and_stays_reproducible(monkeypatch):
    def staleness(run):
        return np.mean([line["exchange"]["staleness_mean"] or 0 for own in outcome(run)[1][1:] for line in own[:3]])

    job = IRREGULAR, "simulate.bandwidth=5kB/s", "exchange={method: gosgd, rho: auto, blocks: 4}"
    train("whole", *job)
    train("parts", *job, "train.grad_accum_steps=4", "data.batch_size=2")
    monkeypatch.setenv("DELAYS", "1")
    train("delayed", *job, "train.grad_accum_steps=4", "data.batch_size=2")
    assert outcome("delayed") == outcome("parts")
    assert staleness("parts") < 0.8 * staleness("whole")


@pytest.mark.slow
def test_equal_workers_send_as_much_with_micro_batches_as_without():
    job = (
        "simulate={step_time: 1, model_size: 100MB, bandwidth: 300MB/s}",
        "exchange={method: gosgd, rho: auto, blocks: 4}",
        "run.workers=4",
    )
    whole = train("whole", *job, "train.steps=40")
    parts = train("parts", *job, "train.steps=40", "train.grad_accum_steps=4")
    assert parts["sent_bytes_per_worker"] > 0.9 * whole["sent_bytes_per_worker"]


@pytest.mark.slow
def test_a_straggler_is_evaluated_with_the_messages_that_it_has_merged():
    _, straggler = seen("simulate={step_time: [1, 4]}", "run.eval_every=1", "run.eval_local=true")
    evaluated = {line.get("test_weight") for line in lines(Path("run/workers/1/metrics.jsonl"))}
    assert evaluated & ({*straggler[:, 1:].flat} - {*straggler[:, 0]})


@pytest.mark.slow
def test_a_merge_does_not_hide_that_the_loop_has_overwritten_its_weights(capfd):
    train_script("sees_weights", *JOB, "train.steps=60", code=2, overwrite_at=25)
    assert "loaded_weights" in capfd.readouterr().err


@pytest.mark.slow
def test_the_weights_do_not_change_during_an_optimizers_closure():
    """On a GPU, the update would not wait for a copy that has begun in its closure."""
    assert not np.ptp(seen("simulate=null", "train.steps=300", in_closure=True), axis=2).any()
