"""Single-worker training loop: results, output files, and checkpoints that cannot be resumed."""

import json
import signal
import time
from functools import partialmethod
from itertools import count
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.remote_objects import until
from support.run_files import lines
from support.train_workers import train as train_workers
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gosgd.configs import load
from gosgd.gossip.runtime.health.recovery import DivergedError
from gosgd.gossip.runtime.job import Job
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Batches
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.local_step.task_batches import step_count
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.tasks import Classification
from gosgd.utils.errors import UserError

CONFIG = """
name: small
seed: 3
data: {name: digits, batch_size: 32}
model: {name: mlp, hidden: [16], dropout: 0.2}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 40}
run: {log_every: 10, eval_every: 20, tensorboard: false}
"""


@pytest.fixture(autouse=True)
def alone(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)


def train(folder: Path, *overrides: str, resume: bool = False) -> RunDirectory:
    source = folder.parent / "small.yaml"
    source.write_text(CONFIG)
    loaded = load(source, list(overrides), RunConfig)
    directory = RunDirectory(folder)
    directory.check(resume)
    directory.prepare(loaded, workers=1)
    job = Job.from_environment()
    try:
        Runner(loaded.config, directory, job, resume).work()
    except BaseException:
        job.abort()
        raise
    directory.release()
    return directory


@pytest.mark.parametrize("method", ["none", "gosgd", "persyn", "fully_sync"])
def test_single_worker_trains_and_writes_complete_run_directory(tmp_path, method):
    tau = ["exchange.tau=5"] if method == "persyn" else []
    directory = train(tmp_path / "run", f"exchange={{method: {method}}}", *tau)
    summary = json.loads(directory.summary.read_text())
    assert summary["method"] == method
    assert (summary["workers"], summary["steps"], summary["interrupted"], summary["diverged"]) == (1, 40, False, False)
    assert summary["mass_total"] == (1.0 if method == "gosgd" else None)
    assert 0.5 < summary["accuracy"] <= 1
    assert summary["consensus_error"] == 0
    first, *_, last = lines(tmp_path / "run" / "workers" / "0" / "metrics.jsonl")
    assert (first["step"], last["step"]) == (10, 40)
    assert last["loss"] < first["loss"]
    assert last["samples_per_second"] > 0
    evaluations = lines(directory.metrics)
    assert [line["step"] for line in evaluations] == [20, 40]
    assert evaluations[-1]["oldest_step"] == 40
    weights = load_file(directory.final / "model.safetensors")
    assert all(tensor.isfinite().all() for tensor in weights.values())
    assert (directory.path / "config.yaml").read_text() == CONFIG
    assert json.loads((directory.path / "env.json").read_text())["packages"]["torch"] == torch.__version__


def loaders():
    """Return DataLoaders with a custom sampler, which draw from the global generator whenever they are iterated."""
    x = torch.linspace(-1, 1, 256).view(64, 4)
    points = TensorDataset(x, (x.sum(1) > 0).long())
    return [DataLoader(points, batch_sampler=[range(start, start + 8) for start in range(0, 64, 8)])] * 2


def test_an_evaluation_before_the_first_step_does_not_change_the_training(tmp_path):
    data = f"data={{name: '{__name__}:loaders', classes: 2}}"
    runs = [train(tmp_path / given, data, f"run.eval_at_start={given}") for given in ("true", "false")]
    assert [[line["step"] for line in lines(run.metrics)] for run in runs] == [[0, 20, 40], [20, 40]]
    torch.testing.assert_close(*(load_file(run.final / "model.safetensors") for run in runs), rtol=0, atol=0)


class NoisyLinear(nn.Linear):
    """A layer that draws random numbers even in evaluation mode, like a VAE or Monte Carlo dropout."""

    def forward(self, inputs):
        return super().forward(inputs + torch.randn_like(inputs))


def noisy_model(shape, classes):
    return NoisyLinear(shape[0], classes)


def test_evaluation_interval_does_not_change_the_weights_of_a_stochastic_model(tmp_path):
    settings = f"data={{name: '{__name__}:loaders', classes: 2}}", f"model={{name: '{__name__}:noisy_model'}}"
    runs = [train(tmp_path / str(interval), *settings, f"run.eval_every={interval}") for interval in (10, 20)]
    assert [len(lines(run.metrics)) for run in runs] == [4, 2]
    torch.testing.assert_close(*(load_file(run.final / "model.safetensors") for run in runs), rtol=0, atol=0)


def test_throughput_is_unaffected_by_wall_clock_going_backwards(tmp_path, monkeypatch):
    clock = count(time.time(), -1)
    monkeypatch.setattr(time, "time", lambda: next(clock))
    train(tmp_path / "run")
    metrics = lines(tmp_path / "run" / "workers" / "0" / "metrics.jsonl")
    assert max(line["samples_per_second"] for line in metrics) < 1e9


def test_a_run_that_diverges_ends_with_an_error_and_keeps_its_last_good_checkpoint(tmp_path):
    directory = train(tmp_path / "run", "train.steps=10")
    good = {path: path.read_bytes() for path in directory.checkpoints.rglob("step-*")}
    with pytest.raises(DivergedError, match=r"is not finite at step 11, and no other worker has finite weights"):
        train(
            tmp_path / "run", "optimizer.lr=1e38", "optimizer.weight_decay=1e38", "run.checkpoint_every=1", resume=True
        )
    assert good == {path: path.read_bytes() for path in directory.checkpoints.rglob("step-*")}


def test_evaluations_include_all_workers_and_stay_ordered_despite_straggler(tmp_path):
    source, folder = tmp_path / "small.yaml", tmp_path / "run"
    source.write_text(CONFIG)

    def hold(workers, steps) -> None:
        """Suspend worker 1 until worker 0 has taken all its steps."""
        until(lambda: steps(1))
        workers[1].signal(signal.SIGSTOP)
        until((folder / "checkpoints" / "worker-0" / "step-000000040.safetensors").exists)
        workers[1].signal(signal.SIGCONT)

    ended = train_workers(source, folder, 2, "train.stop=each", pause_s=0.01, meanwhile=hold)
    assert [steps for steps, _ in ended] == [40, 40]
    evaluations = lines(folder / "metrics.jsonl")
    assert {line["workers"] for line in evaluations} == {2}
    evaluated = [line["step"] for line in evaluations]
    assert evaluated == sorted({*evaluated})


def test_total_step_budget_includes_steps_before_resume(tmp_path):
    train(tmp_path / "run", "train.stop=total", "train.steps=25")
    directory = train(tmp_path / "run", "train.stop=total", "train.steps=40", resume=True)
    summary = json.loads(directory.summary.read_text())
    assert (summary["steps"], summary["steps_total"]) == (40, 40)
    assert summary["samples_per_second"] * summary["seconds"] == pytest.approx(15 * 32, rel=1e-3)


def test_different_seeds_give_different_weights(tmp_path):
    runs = [train(tmp_path / str(seed), f"seed={seed}") for seed in (1, 2)]
    first, second = (load_file(run.final / "model.safetensors") for run in runs)
    assert any(not torch.equal(first[name], second[name]) for name in first)


def test_a_checkpoint_of_another_model_is_rejected(tmp_path):
    train(tmp_path / "run")
    with pytest.raises(ValueError, match="checkpoints of another model"):
        train(tmp_path / "run", "model.hidden=[8]", resume=True)


def test_resume_fails_and_keeps_files_if_all_checkpoints_are_unreadable(tmp_path):
    saved = [*train(tmp_path / "run", "train.steps=5").checkpoints.glob("worker-0/*")]
    for path in saved:
        path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(ValueError, match="none of the checkpoints can be read"):
        train(tmp_path / "run", resume=True)
    assert all(path.exists() for path in saved)


def test_a_regularizer_in_the_configuration_acts_on_the_activations(tmp_path):
    plain, shrunk = (
        train(tmp_path / name, "model.dropout=0", *extra)
        for name, extra in (("plain", []), ("shrunk", ["regularizers=[{name: mean_square, weight: 5.0}]"]))
    )
    norms = [
        sum(float(tensor.square().sum()) for tensor in load_file(run.final / "model.safetensors").values())
        for run in (plain, shrunk)
    ]
    assert norms[1] < norms[0]


def fixed(inputs, targets, size):
    """Return an endless stream of batches that cycles through the same samples."""
    batches = list(zip(inputs.split(size), targets.split(size), strict=True))

    def start(reader, epoch, position):
        return (((0, at), batches[at % len(batches)]) for at in count(position))

    return Batches(start, SamplerSpec(0, 1, 0), len(batches), size)


def run_of(tmp_path, *overrides: str) -> RunConfig:
    source = tmp_path / "small.yaml"
    source.write_text(CONFIG)
    return load(source, ["model.dropout=0", *overrides], RunConfig).config


def test_gradients_are_clipped_per_layer(tmp_path):
    torch.manual_seed(0)
    inputs, targets = torch.randn(32, 6), torch.randint(0, 3, (32,))
    model = nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 3))
    with torch.no_grad():
        model[2].weight.mul_(10)
    run = run_of(tmp_path, "train.clip_layers=0.05", "optimizer={name: sgd, lr: 1.0}")
    before = [parameter.detach().clone() for parameter in model.parameters()]
    SoloTrainer(run, model, fixed(inputs, targets, 32), torch.device("cpu")).step_at(0)
    moved = [(new.detach() - old).square().sum() for new, old in zip(model.parameters(), before, strict=True)]
    for weight, bias in (moved[:2], moved[2:]):
        assert float((weight + bias).sqrt()) == pytest.approx(0.05, rel=1e-4)


def test_gradients_are_set_to_none_whatever_the_default_of_a_custom_optimizer(tmp_path, monkeypatch):
    """With a zero gradient, momentum and weight decay would move a layer that a step does not use."""
    monkeypatch.setattr(torch.optim.SGD, "zero_grad", partialmethod(torch.optim.SGD.zero_grad, set_to_none=False))
    model, batches = nn.Linear(6, 2), fixed(torch.zeros(2, 6), torch.tensor([0, 1]), 2)
    model.unused = nn.Parameter(torch.ones(1))
    trainer = SoloTrainer(run_of(tmp_path), model, batches, torch.device("cpu"))
    model.unused.grad = torch.ones(1)
    trainer.step_at(0)
    assert model.unused.grad is None


class CountsRareLabels(Classification):
    def metrics(self, outputs, batch):
        return {"rare": batch[1].sum()} if batch[1].any() else {}


def test_a_sum_that_the_task_omits_for_some_batches_is_divided_by_all_samples(tmp_path):
    batches, device = fixed(torch.zeros(4, 6), torch.tensor([0, 0, 0, 1]), 2), torch.device("cpu")
    trainer = SoloTrainer(run_of(tmp_path), nn.Linear(6, 2), batches, device, task=CountsRareLabels())
    trainer.step_at(0)
    trainer.step_at(1)
    assert trainer.state.figures()["rare"] == 1 / 4


REPLACES_ITS_BIAS = """
from torch import nn


class Net(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, inputs):
        if self.training:
            self.bias = nn.Parameter(self.bias.detach().clone())
        return super().forward(inputs.flatten(1))
"""


def test_a_mistake_that_the_first_exchange_finds_is_not_worth_a_restart(tmp_path, monkeypatch):
    (tmp_path / "replaces_its_bias.py").write_text(REPLACES_ITS_BIAS)
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "small.yaml").write_text(CONFIG)
    overrides = ["model={name: 'replaces_its_bias:Net'}", "exchange={method: none}"]
    loaded = load(tmp_path / "small.yaml", overrides, RunConfig)
    directory, job = RunDirectory(tmp_path / "run"), Job.from_environment()
    directory.prepare(loaded, workers=1)
    runner = Runner(loaded.config, directory, job)
    with pytest.raises(UserError) as raised:
        runner.work()
    job.abort()
    directory.release()
    assert "'bias' was replaced" in (runner.describe_mistake(raised.value) or "")


def test_epochs_are_converted_to_optimizer_steps(tmp_path):
    batches = fixed(torch.zeros(32, 6), torch.zeros(32, dtype=torch.long), 8)
    run = run_of(tmp_path, "train={epochs: 2.5}")
    assert step_count(run, batches) == 10
    assert step_count(run_of(tmp_path, "train={epochs: 3, grad_accum_steps: 2}"), batches) == 6
