"""A loop with epochs matches the equivalent DDP script in batches, learning rates, events and metrics."""

import itertools
from pathlib import Path

import pytest
import torch
from support.commands import main
from support.loop_jobs import column, summary, train_script, weights
from support.script_loops import linear, regression, update
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, DistributedSampler

pytestmark = pytest.mark.slow
EPOCHS = "train.epochs=3"
STRAGGLER = "simulate={step_time: [3.3, 1, 1, 1], bandwidth: 1Gbit/s}"
LAYOUTS = {"2x1": ["run.workers=2"], "2x2": ["run.workers=2", "train.replicate=2"], "1x1": ["run.workers=1"]}


def original():
    """Train on the whole batch in one process. Return the model, and (epoch, learning rate, batch size) per step."""
    (model, optimizer), data, steps = linear(), regression(44), []
    sampler = DistributedSampler(data, 1, 0)
    decay = torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 2], 0.5)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for batch in DataLoader(data, 8, sampler=sampler):
            update(model, optimizer, batch)
            steps.append((epoch, optimizer.param_groups[0]["lr"], len(batch[0])))
        decay.step()
    return model, steps


def assert_like_original(records):
    model, steps = original()
    sizes = [sum(line["size"] for line in lines) for lines in zip(*records, strict=True)]
    for lines in records:
        assert [(line["epoch"], line["lr"], size) for line, size in zip(lines, sizes, strict=True)] == steps
        assert [line["step"] for line in lines if line["is_due"]] == [0, 4, 8, 12, 16]
        assert lines[-1]["events"] == 5
    torch.testing.assert_close(weights("run"), dict(model.state_dict()), rtol=0, atol=1e-12)
    inputs, targets = regression(37, 1).tensors
    assert summary("run")["loss"] == pytest.approx(mse_loss(model(inputs), targets).item(), abs=1e-12)


@pytest.mark.in_ci("2x2-False")
@pytest.mark.parametrize("sampler", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_stopped_and_resumed_job_equals_the_original_in_every_layout(layout, sampler, capfd):
    arguments, options = [EPOCHS, *LAYOUTS[layout], "--resume", "auto"], {"sampler": sampler, "stop_at": 7}
    assert 7 < len(train_script("in_epochs", *arguments, **options)[0]) < 18
    assert_like_original(train_script("in_epochs", *arguments, **options))
    assert column("run/metrics.jsonl", "step") == column("run/metrics.jsonl", "test_at") == [6, 12, 18]
    assert "data_wait_fraction" in Path("run/workers/0/metrics.jsonl").read_text()
    assert "warning" not in capfd.readouterr().err
    train_script("in_epochs", *arguments, **options)
    assert "raise train.epochs" in "".join(capfd.readouterr())


def test_a_job_resumes_at_the_same_epoch_with_more_workers(capfd):
    train_script("in_epochs", "train.epochs=1")
    records = train_script("in_epochs", EPOCHS, "run.workers=4", "--resume", "auto")
    torch.testing.assert_close(weights("run"), dict(original()[0].state_dict()), rtol=0, atol=1e-12)
    assert [lines[-1]["events"] for lines in records] == [5] * 4
    assert "intact" not in capfd.readouterr().err


@pytest.mark.parametrize("declares", [True, False])
def test_a_loop_declares_how_many_batches_a_step_draws(declares, capfd):
    train_script("in_epochs", "train.epochs=2", accumulate=2, declares=declares, code=0 if declares else 2)
    assert not declares or summary("run")["steps"] == 12
    assert ("batches_per_step=2" in capfd.readouterr().err) != declares


@pytest.mark.in_ci("gosgd")
@pytest.mark.parametrize("method", ["gosgd", "easgd", "downpour", "async_diloco"])
def test_a_straggler_neither_doubles_nor_drops_an_event(method, capfd):
    records = train_script("in_epochs", "train.epochs=4", "run.workers=4", f"exchange.method={method}", STRAGGLER)
    for rank, lines in enumerate(records):
        intervals = [interval for interval, _ in itertools.groupby(line["step"] // 4 for line in lines)]
        assert [line["step"] // 4 for line in lines if line["is_due"]] == intervals
        assert all(line["lr"] == 0.1 * 0.5 ** min(2, line["step"] // 6) for line in lines)
        assert Path(f"run/final-rate-{rank}").read_text() == "0.025"
    assert column("run/metrics.jsonl", "test_at") == column("run/metrics.jsonl", "step")
    assert "learning rate" not in capfd.readouterr().err


def test_a_slow_main_worker_gets_the_event_that_falls_into_its_last_step():
    slow_main = "simulate={step_time: [4.6, 1, 1, 1], bandwidth: 1Gbit/s}"
    main_lines, *_ = train_script("in_epochs", "train.steps=21", "run.workers=4", "exchange.method=gosgd", slow_main)
    assert [line["step"] // 4 for line in main_lines if line["is_due"]][-1] == 5
    assert main_lines[-2]["step"] > 16


@pytest.mark.in_ci("fully_sync-3")
@pytest.mark.parametrize(("method", "workers"), [("fully_sync", 3), ("diloco", 2), ("gosgd", 2), ("none", 1)])
def test_eval_data_gives_the_metrics_of_a_plain_evaluation(method, workers):
    arguments = [EPOCHS, f"exchange.method={method}", f"run.workers={workers}", "simulate.step_time=1"]
    train_script("in_epochs", *arguments, run="plain")
    train_script("in_epochs", *arguments, has_eval_data=True)
    for key in "test_loss", "test_at":
        assert column("run/metrics.jsonl", key) == pytest.approx(column("plain/metrics.jsonl", key), abs=1e-12)
    samples = [sum(map(int, file.read_text().split())) for file in Path("run").glob("evaluated-*")]
    assert sum(samples) == 3 * 37
    assert method == "gosgd" or len(samples) == workers


def test_epochs_need_a_data_set(capfd):
    assert main(["train", "loop.yaml", "run.dir=run", "loop={name: 'loops:gan'}", EPOCHS]) == 2
    assert "expected `batches = worker.batches(data)`" in capfd.readouterr().err


def test_a_resume_with_another_epoch_length_replays_the_epoch_schedulers():
    # The incomplete last batch is dropped, so an epoch has five steps.
    train_script("in_epochs", "run.workers=1", "train.sampling=independent", stop_at=10)
    (lines,) = train_script("in_epochs", "run.workers=1", "train.sampling=distributed", "--resume", "auto", stop_at=10)
    assert [(line["epoch"], line["lr"]) for line in lines[10:13]] == [(2, 0.025), (1, 0.05), (2, 0.025)]


@pytest.mark.parametrize("steps", [4, 36])
@pytest.mark.in_ci("4")
def test_a_job_of_any_length_runs_through_the_whole_schedule_also_across_a_resume(steps):
    duration = f"train={{steps: {steps}, schedule_steps: 18, epoch_steps: 6}}", "run.workers=1", "--resume", "auto"
    train_script("in_epochs", *duration, stop_at=9)
    (lines,) = train_script("in_epochs", *duration, stop_at=9)
    positions = [18 * step // steps for step in range(steps)]
    assert [(line["step"], line["epoch"], line["lr"]) for line in lines] == [
        (position, position // 6, 0.1 * 0.5 ** (position // 6)) for position in positions
    ]
    assert [line["step"] // 4 for line in lines if line["is_due"]] == sorted({position // 4 for position in positions})


def test_one_process_with_a_multiplied_batch_draws_the_samples_of_several():
    (lines,) = train_script("in_epochs", "train={epochs: 1, batch_multiplier: 2}", "run.workers=1")
    assert [line["size"] for line in lines] == [16, 16, 12]
