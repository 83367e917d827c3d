"""The gradient is the same if a batch is split over a worker's processes or into micro-batches."""

import copy
import random

import numpy as np
import pytest
import torch
from torch import nn

from gosgd.configs import load
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers import data
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.text.text_dataset import TextConfig
from gosgd.trainers.local_step.components import build_initial_model, build_model
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.tasks import Classification, LanguageModel
from gosgd.trainers.tasks.base import IGNORE_INDEX
from gosgd.trainers.tasks.classification import ClassificationConfig
from gosgd.trainers.tasks.language_model import LanguageModelConfig

RUN = """
name: tiny
data: {name: digits}
model: {name: mlp}
optimizer: {name: sgd, lr: 1.0}
exchange: {method: none}
train: {steps: 1}
"""
RARE = torch.tensor([0, 0, 0, 1, 2, 2, 1, 1])
SHORT = torch.full((4, 6), IGNORE_INDEX).index_put((torch.tensor([0, 2, 2, 2, 3]), torch.arange(5)), torch.arange(5))


class Given:
    """A batch iterator that yields the given batches."""

    steps_per_epoch = batch_size = 1

    def __init__(self, *batches):
        self._batches = iter(batches)

    def __next__(self):
        return next(self._batches)

    def restrict_to_slice(self, index, count):
        return False


SEEDED = """
import torch
from torch import nn

torch.manual_seed(0)


def net(classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, classes))
"""


def test_initial_weights_are_independent_of_import_side_effects(tmp_path, monkeypatch):
    """Under torchrun, worker 0 has already imported the model's module, whereas the other workers have not."""
    (tmp_path / "run.yaml").write_text(RUN)
    (tmp_path / "own_seeded.py").write_text(SEEDED)
    monkeypatch.syspath_prepend(str(tmp_path))
    run = load(tmp_path / "run.yaml", ["model={name: 'own_seeded:net'}", "seed=1"], RunConfig).config
    others, first = (build_initial_model(run, data.build(run.data), torch.device("cpu")) for _ in range(2))
    assert torch.equal(others[1].weight, first[1].weight)


def moved(folder, task, model, batches, *overrides, shard=None):
    """Return the change of the weights in one training step."""
    (folder / "run.yaml").write_text(RUN)
    run, before = load(folder / "run.yaml", overrides, RunConfig).config, model
    model = copy.deepcopy(model)
    SoloTrainer(run, model, Given(*batches), torch.device("cpu"), task=task, shard=shard).step_at(0)
    return [old.detach() - new.detach() for old, new in zip(before.parameters(), model.parameters(), strict=True)]


@pytest.mark.parametrize("kind", ["class weights", "masked tokens"])
def test_the_gradient_does_not_depend_on_how_a_batch_is_split(tmp_path, kind):
    """This must hold even for a micro-batch whose loss weights are all zero, so that its own mean is undefined."""
    torch.manual_seed(0)
    if kind == "class weights":
        task, model = Classification(ClassificationConfig(class_weights=[0.0, 1.0, 5.0])), nn.Linear(5, 3)
        x, y = torch.randn(8, 5), RARE
    else:
        task, model = LanguageModel(LanguageModelConfig(), data.build(TextConfig())), nn.Embedding(256, 256)
        x, y = torch.randint(256, (4, 6)), SHORT
    whole = moved(tmp_path, task, model, [(x, y)])
    assert any(part.any() for part in whole)
    parts = list(zip(x.chunk(4), y.chunk(4), strict=True))
    torch.testing.assert_close(moved(tmp_path, task, model, parts, "train.grad_accum_steps=4"), whole)
    shards = [moved(tmp_path, task, model, [(x, y)], shard=Shard(index, 4)) for index in range(4)]
    averaged = [torch.stack(own).mean(0) for own in zip(*shards, strict=True)]  # as FSDP2 does
    torch.testing.assert_close(averaged, whole)


def test_batch_size_not_divisible_by_shard_count_raises(tmp_path):
    """This happens with packed sequences: transformers' DataCollatorWithFlattening returns batches of size 1."""
    packed = [(torch.randn(1, 5), RARE[:1])] * 2000
    with pytest.raises(ValueError, match=r"got batches of 1 samples, expected multiples of train\.shard = 2"):
        moved(tmp_path, Classification(), nn.Linear(5, 3), packed, shard=Shard(0, 2))


def test_the_reported_loss_does_not_depend_on_how_a_batch_is_split(tmp_path):
    (tmp_path / "run.yaml").write_text(RUN)
    model, x, y = nn.Linear(5, 3), torch.randn(8, 5), RARE
    expected = nn.functional.cross_entropy(model(x), y).item()
    for parts in (1, 4):
        run = load(tmp_path / "run.yaml", [f"train.grad_accum_steps={parts}"], RunConfig).config
        batches = Given(*zip(x.chunk(parts), y.chunk(parts), strict=True))
        own = copy.deepcopy(model)
        local = SoloTrainer(run, own, batches, torch.device("cpu"), task=Classification(ClassificationConfig()))
        local.step_at(0)
        figures = local.state.figures()
        assert (figures["loss"], figures["samples"]) == (pytest.approx(expected, rel=1e-5), 8)


def pretrained():
    """Return a model in eval mode, as libraries of pretrained models do."""
    return nn.Sequential(nn.Flatten(), nn.Dropout(), nn.Linear(64, 10)).eval()


def test_build_model_switches_eval_mode_model_to_train_mode(tmp_path):
    (tmp_path / "run.yaml").write_text(RUN)
    run = load(tmp_path / "run.yaml", [f"model={{name: '{__name__}:pretrained'}}"], RunConfig).config
    assert all(module.training for module in build_model(run, data.build(run.data)).modules())


def with_constants():
    """Return a model with random Python attributes, which are not exchanged."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    model.constants = [random.random(), np.random.rand()]
    return model


def test_random_constants_of_a_model_are_the_same_in_all_workers(tmp_path):
    (tmp_path / "run.yaml").write_text(RUN)
    run = load(tmp_path / "run.yaml", [f"model={{name: '{__name__}:with_constants'}}"], RunConfig).config
    digits = data.build(run.data)
    one, other = (build_initial_model(run, digits, torch.device("cpu")) for _ in range(2))
    assert one.constants == other.constants
