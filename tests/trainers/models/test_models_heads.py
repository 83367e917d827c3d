"""Factored and WELDON classifiers."""

import pytest
import torch
from support.commands import main
from torch import nn

from gosgd.regularizers import Reve
from gosgd.regularizers.row_space import FactoredLinear
from gosgd.trainers.models import build
from gosgd.trainers.models.alexnet import AlexNetConfig
from gosgd.trainers.models.cnn import CnnConfig
from gosgd.trainers.models.heads import MaxPlusMin
from gosgd.trainers.models.lenet import LeNetConfig
from gosgd.trainers.models.mlp import MlpConfig
from gosgd.trainers.models.wide_resnet import WideResNetConfig

IMAGE = (3, 20, 20)


@pytest.mark.parametrize("activation", ["relu", "maxmin"])
@pytest.mark.parametrize("config", [CnnConfig, LeNetConfig, AlexNetConfig, MlpConfig])
def test_factored_classifier_matches_linear_classifier_at_initialization(config, activation):
    options = {"width": 0.25, "activation": activation, "match_parameters": False}
    torch.manual_seed(0)
    plain = build(config(**options), IMAGE, 5)
    torch.manual_seed(0)
    factored = build(config(**options, classifier="factored"), IMAGE, 5)
    x = torch.randn(2, *IMAGE)
    assert isinstance(factored.head.classifier, FactoredLinear)
    assert torch.allclose(factored(x), plain(x), atol=1e-5)


@pytest.mark.parametrize(
    "config",
    [
        CnnConfig(width=0.25, classifier="weldon", activation="maxmin"),
        WideResNetConfig(depth=10, k=1, classifier="weldon"),
    ],
)
def test_weldon_head_pools_highest_and_lowest_spatial_scores(config):
    torch.manual_seed(0)
    model = build(config, IMAGE, 5)
    x = torch.randn(4, *IMAGE)
    reve = Reve(model, weight=1.0)
    assert list(reve.layers) == ["head.classifier"]
    logits = model(x)
    assert logits.shape == (4, 5) and not any(isinstance(module, nn.Linear) for module in model.modules())
    loss = reve(torch.arange(4))
    loss.backward()
    assert loss.isfinite() and model.head.classifier.weight.grad.abs().sum() > 0
    model.eval()
    maps = model.features(x)
    assert maps.shape[2] > 1
    scores = model.head.classifier(maps).flatten(2)
    assert torch.allclose(model(x), scores.max(2)[0] + scores.min(2)[0])
    assert torch.equal(MaxPlusMin()(torch.tensor([[[[3.0, -1.0]]]])), torch.tensor([[2.0]]))


def test_weldon_head_is_rejected_for_model_without_feature_maps():
    with pytest.raises(ValueError, match="classifier weldon for model 'mlp', expected a model with feature maps"):
        build(MlpConfig(classifier="weldon"), IMAGE, 5)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_autocast_does_not_round_the_weights_of_a_factored_classifier(dtype):
    layer = FactoredLinear(nn.Linear(32, 5))
    before = layer.weight.detach()
    with torch.autocast("cpu", dtype):
        assert layer(torch.randn(2, 32)).dtype == dtype
    torch.testing.assert_close(layer.weight, before, rtol=0, atol=1e-6)


def test_forward_does_not_reorthogonalize_frozen_factored_linear_layer():
    layer = FactoredLinear(nn.Linear(32, 5)).requires_grad_(False)
    before = layer.right.mul_(0.9).clone()
    layer(torch.randn(2, 32))
    assert torch.equal(layer.right, before)


def test_a_factored_classifier_cannot_be_sharded(capsys):
    assert main(["validate", "digits", "model.classifier=factored", "train.shard=2"]) == 2
    assert "use train.replicate" in capsys.readouterr().err
