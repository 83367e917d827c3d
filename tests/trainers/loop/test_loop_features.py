"""What a custom loop shares with the built-in trainer: `balanced_sync`, a worker's process group and a test score."""

from itertools import count, islice
from pathlib import Path

import pytest
import torch
from support import worker_loops
from support.commands import main
from support.loop_jobs import summary, train, weights
from support.loops import fixed_mlp
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler

import gosgd

pytestmark = pytest.mark.slow
BALANCED = "loop.name=support.worker_loops:balanced", "exchange={method: balanced_sync, split: [1, 3]}"


def trained_by_one_process(steps, batch_size):
    model, data = fixed_mlp(3), worker_loops.named_samples()
    optimizer, scheduler = worker_loops.training_parts(model)
    sampler = DistributedSampler(data, 1, 0)
    loader = DataLoader(data, batch_size, sampler=sampler, collate_fn=worker_loops.collate)
    for inputs, labels, _ in islice(
        (batch for epoch in count() for batch in sampler.set_epoch(epoch) or loader), steps
    ):
        optimizer.zero_grad()
        cross_entropy(model(inputs.T), labels).backward()
        optimizer.step()
        scheduler.step()
    return model.state_dict()


def test_balanced_sync_gives_the_weights_of_one_process_also_after_a_resume_with_more_workers():
    train("run", *BALANCED, "train.grad_accum_steps=2", "train.steps=5", "loop.loader_workers=1")
    torch.testing.assert_close(weights("run"), trained_by_one_process(5, 16))
    resume = ["train.steps=9", "exchange.split=auto", "--workers", "3", "--resume", "auto"]
    assert main(["train", "run/config.resolved.yaml", *resume]) == 0
    torch.testing.assert_close(weights("run"), trained_by_one_process(9, 16))


def test_a_worker_that_rejoins_balanced_sync_gets_the_schedule_and_the_state():
    train("run", *BALANCED, "train.steps=60", "loop.kill_at=3")
    assert Path("rejoined").exists()
    torch.testing.assert_close(weights("run"), trained_by_one_process(60, 8))


@pytest.mark.in_ci("outside")
@pytest.mark.parametrize(
    ("setting", "problem"),
    [
        pytest.param("loop.mistake=outside", "got next(batches) outside worker.micro_batches()", id="outside"),
        pytest.param("loop.mistake=twice", "got worker.micro_batches() twice in a step", id="twice"),
        pytest.param("loop.name=loops:gan", "got 0 calls of worker.batches", id="own data"),
    ],
)
def test_balanced_sync_rejects_a_loop_whose_batches_it_cannot_divide(setting, problem, capsys):
    assert main(["train", "loop.yaml", *BALANCED, setting]) == 2
    assert problem in capsys.readouterr().err


@pytest.mark.in_ci("persyn-2")
@pytest.mark.parametrize("replicate", [1, 2])
@pytest.mark.parametrize("method", ["persyn", "gosgd", "fully_sync"])
def test_the_group_has_the_processes_of_one_worker(method, replicate, capsys):
    train("run", "loop.name=support.worker_loops:grouped", f"exchange.method={method}", f"train.replicate={replicate}")
    groups = [torch.load(f"run/seen-{rank}.pt")["ranks"] for rank in range(2 * replicate)]
    assert groups == ([[0], [1]] if replicate == 1 else [[0, 1], [0, 1], [2, 3], [2, 3]])
    assert "collective" not in capsys.readouterr().err


SELECTING = (
    "loop.name=support.worker_loops:overshooting",
    "train.monitor={metric: loss}",
    "run.eval_every=1",
)


def test_the_best_model_is_scored_on_test_data(capsys):
    train("run", "run.workers=1", *SELECTING)
    weight = gosgd.open_run("run").load_model(model=torch.nn.Linear(1, 1, bias=False), best=True).weight.item()
    assert weight == pytest.approx(1 - 0.9**7)
    assert summary("run")["test_metrics"] == {"loss": pytest.approx((weight - 0.9) ** 2)}
    assert "best model on test data" in capsys.readouterr().out
    assert Path("run/split").read_text() == "validation"


def test_there_is_no_test_score_if_evaluate_needs_more_than_the_saved_model(capsys):
    train("run", "run.workers=1", *SELECTING, "loop.evaluates_state=true")
    assert "test_metrics" not in summary("run")
    assert "has no test score: got the validation loss" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.parametrize("study", ["sweep", "tune"])
def test_a_sweep_scores_its_selected_models_on_test_data_but_not_its_trials(study):
    Path("study.yaml").write_text(f"base: loop.yaml\n{study}: {{loop.lr: [0.01, 0.05]}}\n")
    Path("matplotlib.py").write_text("raise ImportError")  # plots would take longer than the sweep
    selection = SELECTING if study == "tune" else SELECTING[:1]
    assert main(["sweep", "study.yaml", "run.workers=1", *selection]) == 0
    runs = [gosgd.open_run(file.parent) for file in Path().rglob("config.resolved.yaml")]
    assert {run.config["loop"]["held_out"] for run in runs} == {"validation"}
    tested = sorted("test_metrics" in run.summary for run in runs)
    assert tested == ([False, False, True] if study == "tune" else [True, True])
