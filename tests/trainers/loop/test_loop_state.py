"""Streams, schedulers, `state` and an EMA keep their meaning across exchanges, resumes and restarts."""

import pytest
import torch
from support.loop_jobs import SIMULATED, column, train_script, weights
from support.script_loops import two_layers

import gosgd

pytestmark = pytest.mark.slow
RESUME = "--resume", "auto"


def resumed(function, *arguments, **options):
    assert len(train_script(function, *arguments, *RESUME, stop_at=5, **options)[0]) < 14
    return train_script(function, *arguments, *RESUME, stop_at=5, **options)


@pytest.mark.parametrize(
    ("kind", "layout"),
    [("in_state", "run.workers=2"), ("counting", "train.replicate=2"), ("shuffled", "run.workers=1")],
)
def test_a_stream_continues_where_it_stopped(kind, layout, capfd):
    records = resumed("streaming", layout, kind=kind)
    assert records == train_script("streaming", layout, run="whole", kind=kind)
    samples = [sample for lines in records for line in lines for sample in line["batch"]]
    assert len(set(samples)) == len(samples)
    assert len({lines[0]["number"] for lines in records}) == len(records)
    assert "warning" not in capfd.readouterr().err


def test_a_stream_that_cannot_continue_stops_the_job_unless_that_is_allowed(capfd):
    arguments, options = ["run.workers=1", *RESUME], {"kind": "unrepeatable", "stop_at": 5}
    records = train_script("streaming", *arguments, **options)
    assert train_script("streaming", *arguments, code=2, **options) == records
    assert "got other batches from Unrepeatable than before the resume" in capfd.readouterr().err
    assert len(train_script("streaming", *arguments, "run.allow=stream_position", **options)[0]) == 14


@pytest.mark.parametrize("kind", ["delegating", "delegating_in_state", "delegating_own"])
def test_a_scheduler_that_delegates_is_resumed(kind):
    (lines,) = resumed("scheduled", "run.workers=1", kind=kind)
    assert [line["lr"] for line in lines] == [0.1] * 5 + [0.05] * 4 + [0.025] * 5


@pytest.mark.parametrize("loses_checkpoint", [False, True])
def test_a_restarted_worker_gets_the_state_of_its_last_checkpoint_or_of_a_peer(loses_checkpoint):
    settings = "exchange.method=gosgd", "train.steps=1000000", "run.checkpoint_every=5"
    records = train_script("restarting", *settings, loses_checkpoint=loses_checkpoint)
    lines = [line for line in records[1] if line["has_restarted"]]
    assert lines[0]["calls"] == lines[0]["seen"] > 0
    assert {line["lr"] for line in lines} == {0.05}


@pytest.mark.parametrize(
    "exchange",
    [
        "{method: diloco, tau: 4, blocks: 2}",
        "{method: async_diloco, period: 4, orthogonalize: true}",
        pytest.param(
            "{method: async_diloco, period: 4, orthogonalize: false, outer_lr: 0.4}", marks=pytest.mark.nightly
        ),
        "{method: downpour}",
    ],
    ids=["diloco", "orthogonalized", "async_diloco", "downpour"],
)
@pytest.mark.in_ci("diloco", "downpour")
def test_a_module_that_no_optimizer_trains_is_only_averaged(exchange):
    train_script("with_ema", f"exchange={exchange}", "train.steps=80", "simulate.step_time=1")
    for layer in range(3):
        assert weights("run")[f"0.{layer}.weight"].mean().item() == pytest.approx(80 * 0.015, rel=0.05)


def test_every_evaluation_draws_the_same_random_samples():
    train_script("sampled_evaluation", "exchange.method=none", "run.eval_every=5", SIMULATED)
    first, *others = column("run/metrics.jsonl", "test_sample")
    assert others == [first, first]


def test_compiled_submodules_leave_no_trace_in_the_names():
    train_script("compiled_block", "run.workers=1", stop_at=3)
    gosgd.open_run("run").load_model(model=two_layers())
    train_script("compiled_block", "run.workers=1", *RESUME, stop_at=3)
    assert weights("run").keys() == two_layers().state_dict().keys()
    compiled = two_layers()
    compiled[1] = torch.compile(compiled[1], backend="eager")
    assert torch.equal(gosgd.open_run("run").load_model(model=compiled)[1].weight, weights("run")["1.weight"])
