"""A regularized model can be copied, saved and exported like any other."""

import copy
import io
import pickle

import pytest
import torch
from support.regularizers import KINDS, small_classifier
from torch.optim.swa_utils import AveragedModel

from gosgd.regularizers import REGULARIZERS

X, Y = torch.randn(8, 64, generator=torch.Generator().manual_seed(0)), torch.arange(8)


def saved_and_loaded(model):
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


def exported(model):
    return torch.export.export(model, (X,)).module()


def strictly_exported(model):
    return torch.export.export(model, (X,), strict=True).module()


EXPORTS = [pytest.param(export, marks=pytest.mark.slow) for export in (exported, strictly_exported)]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # raised by torch.compile's imports
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("duplicate", [copy.deepcopy, saved_and_loaded, AveragedModel, *EXPORTS])
@pytest.mark.in_ci("*exported-shade")
def test_a_copy_has_the_same_outputs_and_does_not_feed_the_penalty(name, duplicate):
    expected, penalties = small_classifier()(3 * X), []
    for is_copied in (False, True):
        model = small_classifier()
        regularizer = KINDS[name](model, example_inputs=X)
        model(X)
        if is_copied:
            torch.testing.assert_close(duplicate(model)(3 * X), expected)
        penalties.append(regularizer(Y))
    assert penalties[0] == penalties[1] != 0


def negate(module, inputs, output):
    return -output


def test_a_saved_model_keeps_the_users_hooks_and_does_not_need_gosgd():
    model = small_classifier()
    for kind in KINDS.values():
        kind(model, example_inputs=X)
    model.register_forward_hook(negate)
    assert b"gosgd" not in pickle.dumps(model)
    loaded = saved_and_loaded(model)
    assert [hook for module in loaded.modules() for hook in module._forward_hooks.values()] == [negate]
    assert not loaded._forward_pre_hooks and not loaded._forward_pre_hooks_with_kwargs


class WithRegularizer(torch.nn.Module):
    """Holds its own regularizer, as a Lightning module may."""

    def __init__(self, name):
        super().__init__()
        self.network = small_classifier()
        self.regularizer = KINDS[name](self, example_inputs=X)

    def forward(self, x):
        return self.network(x)

    def penalty(self, x):
        torch.manual_seed(0)
        self(x)
        return self.regularizer(Y)


@pytest.mark.parametrize("name", REGULARIZERS.names())
@pytest.mark.parametrize("duplicate", [copy.deepcopy, saved_and_loaded])
def test_a_regularizer_that_is_copied_with_its_model_follows_the_copy(name, duplicate):
    original = WithRegularizer(name)
    original.penalty(X)
    original(X)
    copied = duplicate(original)
    for x in (2 * X, 3 * X):
        assert original.penalty(x) == copied.penalty(x) != 0
    with pytest.raises(ValueError, match="got no activations"):
        original.regularizer(Y)
