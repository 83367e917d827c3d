"""Contract tests that run for every regularizer."""

import copy
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from support.commands import ROOT, main
from torch import Tensor, nn
from torch.nn import functional

from gosgd import regularizers
from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.regularizers import REGULARIZERS
from gosgd.regularizers.edm import edm_loss, group_means
from gosgd.regularizers.mean_square import mean_square_loss
from gosgd.regularizers.mutual_information_critic import donsker_varadhan
from gosgd.regularizers.reve import reve_loss
from gosgd.regularizers.shade import shade_loss
from gosgd.regularizers.vcl import vcl_loss
from gosgd.trainers.checkpoints.file_format import read
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner


def points(*shape: int) -> Tensor:
    return torch.randn(*shape, dtype=torch.double, generator=torch.Generator().manual_seed(0))


@dataclass
class Row:
    """A regularizer under test.

    Attributes:
        options: its options for the models below.
        core: its functional loss, as a function of the differentiable argument.
        point: the argument at which `core` is checked.
        zero: a call of the functional loss whose exact result is 0, if there is one.
    """

    options: dict[str, Any]
    core: Callable[[Tensor], Tensor]
    point: Tensor
    zero: Callable[[], Tensor] | None = None


ONES = torch.ones(3, dtype=torch.double)
LABELS = torch.tensor([0, 1, 1, 0, 1, 0])
ROWS = {
    "mean_square": Row(
        {"weight": 0.1},
        mean_square_loss,
        points(6, 3),
        lambda: mean_square_loss(0 * points(6, 3)),
    ),
    "shade": Row(
        {"weight": 1e-3},
        lambda y: shade_loss(y, -ONES, ONES),
        points(6, 3),
        lambda: shade_loss(-ONES.expand(6, 3), -ONES, ONES),
    ),
    "vcl": Row(
        {"weight": 0.01, "n": 2},
        lambda x: vcl_loss(x, ONES, 2),
        points(6, 3),
        lambda: vcl_loss(torch.tensor([[2.0], [0.0], [1.0], [1.0]]), torch.tensor([2.0]), 2),
    ),
    "reve": Row(
        {"weight": 1e-3},
        lambda h: reve_loss(h, points(2, 5), points(2), LABELS, 0.1 * points(4, 6, 5)),
        points(6, 5) + 0.5,
    ),
    "mutual_information": Row(
        {"weight": 0.01},
        lambda scores: donsker_varadhan(scores[:6], scores[6:].reshape(-1)),
        points(12),
        lambda: donsker_varadhan(torch.zeros(6), torch.zeros(30)),
    ),
    "edm": Row(
        {"weight": 0.01, "groups": 2},
        lambda y: edm_loss(group_means(y, 3)),
        points(6, 6),
        lambda: edm_loss(torch.ones(6, 3)),
    ),
}
EVERY = pytest.mark.parametrize("name", ROWS)


def test_every_registered_regularizer_has_a_contract_test_case():
    assert sorted(ROWS) == REGULARIZERS.names()
    assert {kind for kind in vars(regularizers).values() if isinstance(kind, type)} >= {
        REGULARIZERS.get(name) for name in ROWS
    }


@EVERY
def test_functional_loss_passes_gradcheck(name):
    row = ROWS[name]
    value = row.core(row.point)
    assert value.shape == () and value.isfinite()
    if name == "reve":
        return  # the moments of the mixture are detached, see test_reve.py
    assert torch.autograd.gradcheck(row.core, row.point.clone().requires_grad_())


@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if row.zero])
def test_each_penalty_is_zero_on_input_where_its_formula_vanishes(name):
    assert float(ROWS[name].zero()) == pytest.approx(0, abs=1e-12)


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(36, 6), nn.ReLU(), nn.Linear(6, 3)
    )


def batch(step: int) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(step)
    y = torch.randint(3, (12,), generator=generator)
    return torch.randn(12, 1, 8, 8, generator=generator) + y.reshape(-1, 1, 1, 1), y


def steps(model: nn.Module, regularizer: nn.Module, count: int, first: int = 0, narrow: bool = False) -> list[float]:
    """Train with SGD; return the losses."""
    optimizer = torch.optim.SGD([*model.parameters(), *regularizer.parameters()], lr=0.1)
    losses = []
    for step in range(first, first + count):
        torch.manual_seed(step)
        x, y = batch(step)
        with torch.autocast("cpu", torch.bfloat16, enabled=narrow):
            loss = functional.cross_entropy(model(x), y)
        loss = loss + regularizer(y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(float(loss.detach()))
    return losses


@EVERY
@pytest.mark.parametrize("narrow", [False, True], ids=["fp32", "bf16"])
def test_training_with_regularizer_lowers_loss(name, narrow):
    model = network()
    regularizer = REGULARIZERS.get(name)(model, example_inputs=batch(0)[0], **ROWS[name].options)
    model(batch(0)[0])
    assert regularizer(batch(0)[1]).shape == ()
    losses = steps(model, regularizer, 40, narrow=narrow)
    assert all(torch.tensor(losses).isfinite())
    assert sum(losses[-5:]) < 0.8 * sum(losses[:5])


@EVERY
def test_autocast_does_not_change_penalty_or_state_for_same_activations(name):
    results = []
    for narrow in (False, True):
        model = network()
        for layer in model:  # the layers compute in float32, but their hooks run under autocast
            layer.forward = torch.autocast("cpu", enabled=False)(layer.forward)
        x, y = batch(0)
        with torch.autocast("cpu", torch.bfloat16, enabled=narrow):
            regularizer = REGULARIZERS.get(name)(model, example_inputs=x, **ROWS[name].options)
            for _ in range(2):  # the second loss depends on the updated state
                model(x)
                loss = regularizer(y)
        results.append([loss, *regularizer.buffers(), *regularizer.parameters()])
    torch.testing.assert_close(*results, rtol=0, atol=0)


@EVERY
def test_resume_from_state_dict_is_bitwise_identical(name):
    made = []
    for _ in range(2):
        model = network()
        made.append((model, REGULARIZERS.get(name)(model, example_inputs=batch(0)[0], **ROWS[name].options)))
    (model, regularizer), (other, again) = made
    steps(model, regularizer, 3)
    other.load_state_dict(model.state_dict())
    again.load_state_dict(copy.deepcopy(regularizer.state_dict()))
    assert steps(model, regularizer, 3, first=3) == steps(other, again, 3, first=3)


@EVERY
def test_eval_mode_gives_zero_penalty_and_keeps_state(name):
    model = network()
    regularizer = REGULARIZERS.get(name)(model, example_inputs=batch(0)[0], **ROWS[name].options)
    steps(model, regularizer, 1)
    before = json.dumps(regularizer.state_dict(), default=lambda tensor: tensor.tolist())
    model.eval()
    x, y = batch(1)
    expected = network()
    expected.load_state_dict(model.state_dict())
    assert torch.equal(model(x), expected.eval()(x))
    assert regularizer(y) == 0
    assert json.dumps(regularizer.state_dict(), default=lambda tensor: tensor.tolist()) == before


@EVERY
def test_negative_penalty_weight_is_rejected(name):
    with pytest.raises(ValueError, match="weight: got -1"):
        REGULARIZERS.get(name)(network(), example_inputs=batch(0)[0], weight=-1.0)


JOB = f"""\
name: small
data: {{name: digits, batch_size: 32}}
model: {{name: mlp, hidden: [16]}}
optimizer: {{name: sgd, lr: 0.1, weight_decay: 1e-4}}
exchange: {{method: none}}
regularizers: {json.dumps([{"name": name, **row.options} for name, row in ROWS.items()])}
train: {{steps: 40, clip_layers: 1.0}}
run: {{workers: 2, log_every: 10, tensorboard: false}}
"""
METHODS = {
    "none": "{method: none}",
    "fully_sync": "{method: fully_sync}",
    "persyn": "{method: persyn, tau: 5}",
    "easgd": "{method: easgd, tau: 5}",
    "gosgd": "{method: gosgd, rho: 0.3}",
    "async_diloco": "{method: async_diloco, period: 5}",
}


@pytest.fixture
def job(tmp_path, monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.yaml").write_text(JOB)
    return tmp_path


def states(folder: Path) -> list[dict[str, Any]]:
    """Return the newest checkpoint state of each of the two workers."""
    found = [sorted((folder / "checkpoints" / f"worker-{rank}").iterdir())[-1] for rank in (0, 1)]
    return [read(path)[1] for path in found]


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.slow
@pytest.mark.in_ci("gosgd")
def test_all_regularizers_train_with_every_exchange_method(job, capsys, method):
    # With train.stop=each, neither worker takes over the other's steps.
    wanted = [f"exchange={METHODS[method]}", "train.stop=each", "run.dir=run"]
    assert main(["train", "job.yaml", *wanted]) == 0, capsys.readouterr().err
    first_losses = []
    for rank in (0, 1):
        lines = (job / "run" / "workers" / str(rank) / "metrics.jsonl").read_text().splitlines()
        losses = [json.loads(line)["loss"] for line in lines]
        assert all(torch.tensor(losses).isfinite())
        added = [json.loads(line)["regularizers"] for line in lines]
        assert added[0].keys() == {config["name"] for config in yaml.safe_load(JOB)["regularizers"]}
        assert all(torch.tensor([*one.values()]).isfinite().all() and any(one.values()) for one in added)
        first_losses.append(losses[0])
        if method not in ("gosgd", "async_diloco"):  # with these, a late worker's weights may undo the other's progress
            assert losses[-1] < losses[0]
    summary = json.loads((job / "run" / "final" / "summary.json").read_text())
    assert summary["accuracy"] > 0.3
    assert summary["loss"] < max(first_losses)
    one, other = states(job / "run")
    learned = [state["local"]["regularizers"][2] for state in (one, other)]
    averages = [state["local"]["regularizers"][1] for state in (one, other)]
    assert all((beta != 1).any() for state in learned for beta in state.values()), "beta learns"
    assert all(not torch.equal(averages[0][name], averages[1][name]) for name in averages[0]), "each worker has its own"
    if method in ("fully_sync", "persyn"):
        assert torch.equal(one["vector"], other["vector"])
        assert all(torch.equal(learned[0][name], learned[1][name]) for name in learned[0])


@pytest.mark.slow
def test_regularizer_moving_averages_are_synced_across_workers_when_enabled(job, capsys):
    wanted = ["exchange={method: persyn, tau: 1}", "train.exchange_regularizer_state=true", "run.dir=run"]
    assert main(["train", "job.yaml", *wanted]) == 0, capsys.readouterr().err
    one, other = (state["local"]["regularizers"][1] for state in states(job / "run"))
    assert all(torch.equal(one[name], other[name]) for name in one)
    assert all((tensor[0] != -1).any() for tensor in one.values())


def test_a_resumed_run_equals_the_uninterrupted_one(job, monkeypatch):
    """The checkpoint must include the regularizers' state: moving averages, VCL's beta and the critics."""
    ends = []
    for parts in ([40], [17, 40]):
        for steps_, resume in zip(parts, (False, True), strict=False):
            loaded = load(job / "job.yaml", [f"train.steps={steps_}", "run.workers=1"], RunConfig)
            directory = RunDirectory(job / str(parts))
            directory.check(resume)
            directory.prepare(loaded, workers=1)
            worker = Runner(loaded.config, directory, Job.from_environment(), resume)
            worker.work()
            directory.release()
        ends.append((worker.loop.exchange.flat.vector, worker.components.regularizers))
    assert torch.equal(ends[0][0], ends[1][0])
    for whole, resumed in zip(ends[0][1], ends[1][1], strict=True):
        assert all(torch.equal(a, b) for a, b in zip(whole.buffers(), resumed.buffers(), strict=True))
