"""A padding mask is [batch, length], whichever of the two comes first in a layer's output."""

import pytest
import torch
from torch import nn

from gosgd.regularizers import Edm, MeanSquare, MutualInformation, Reve, Shade, VarianceConstancy
from gosgd.regularizers.densities import log_density

BATCH = 4


class Tagger(nn.Module):
    """Has a layer before, inside and after an encoder. Only the first has the layout of the model's input."""

    def __init__(self, input_is_batch_first, encoder_is_batch_first):
        super().__init__()
        torch.manual_seed(0)
        self.transposes = input_is_batch_first != encoder_is_batch_first
        self.before = nn.Linear(8, 8)
        self.encoder = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=encoder_is_batch_first)
        self.after = nn.Linear(8, 8)

    def forward(self, x, padding=None):
        x = self.before(x)
        return self.after(self.encoder(x.transpose(0, 1) if self.transposes else x, src_key_padding_mask=padding))


LAYERS = ["before", "encoder.linear2", "after"]


def batch(length):
    mask = torch.arange(length) < torch.tensor([[2], [2], [3], [length]])
    return torch.randn(BATCH, length, 8, generator=torch.Generator().manual_seed(0)), mask


@pytest.mark.parametrize("length", [BATCH, 6])
@pytest.mark.parametrize("input_is_batch_first", [True, False])
@pytest.mark.parametrize("passes_padding", [True, False])
def test_mean_square_covers_the_tokens_of_time_first_layers(length, input_is_batch_first, passes_padding, caplog):
    x, mask = batch(length)
    padding = ~mask if passes_padding else None
    reference, outputs = Tagger(True, True), []
    for name in LAYERS:
        reference.get_submodule(name).register_forward_hook(lambda module, inputs, output: outputs.append(output))
    reference(x, padding)

    model = Tagger(input_is_batch_first, False)
    square = MeanSquare(model, layers=LAYERS, weight=1.0, at="layer")
    square.set_mask(mask)
    model(x if input_is_batch_first else x.transpose(0, 1), padding)
    torch.testing.assert_close(square(None), sum(output[mask].square().mean() for output in outputs))
    assert not caplog.messages


@pytest.mark.parametrize(("kind", "options"), [(Shade, {}), (VarianceConstancy, {"n": 2})])
def test_penalty_and_gradient_do_not_depend_on_the_layout(kind, options):
    results = []
    for encoder_is_batch_first in (True, False):
        model = Tagger(True, encoder_is_batch_first)
        regularizer = kind(model, example_inputs=batch(6)[0], layers=LAYERS, weight=1.0, **options)
        for x, mask in (batch(6), batch(BATCH)):
            regularizer.set_mask(mask)
            model(x)
            penalty = regularizer(None)
            penalty.backward()
        results.append((penalty, model.before.weight.grad))
    torch.testing.assert_close(*results, rtol=1e-3, atol=1e-4)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile hides it unless warnings are errors
def test_the_layout_of_a_square_batch_is_found_in_a_compiled_model():
    x, mask = batch(BATCH)
    penalties = []
    for is_compiled in (False, True):
        model = Tagger(True, encoder_is_batch_first=not is_compiled)
        square = MeanSquare(model, layers=LAYERS, weight=1.0, at="layer")
        square.set_mask(mask)
        (torch.compile(model, backend="eager", fullgraph=True) if is_compiled else model)(x)
        penalties.append(square(None))
    torch.testing.assert_close(*penalties)


class Pointwise(nn.Module):
    """Classifies each token, with linear layers or with the equivalent convolutions, and returns the mean logits."""

    def __init__(self, has_convolutions):
        super().__init__()
        torch.manual_seed(0)
        self.has_convolutions = has_convolutions
        self.hidden, self.head = nn.Linear(8, 6), nn.Linear(6, 3)
        for name in ("hidden", "head") if has_convolutions else ():
            linear = self.get_submodule(name)
            convolution = nn.Conv1d(linear.in_features, linear.out_features, 1)
            convolution.load_state_dict({"weight": linear.weight[..., None], "bias": linear.bias})
            setattr(self, name, convolution)

    def forward(self, x):
        if self.has_convolutions:
            return self.head(self.hidden(x.mT).relu()).mean(2)
        return self.head(self.hidden(x).relu()).mean(1)


class SumOfCubes(MeanSquare):
    def observe(self, layer, inputs, output):
        return output.pow(3).sum() + inputs[0].sum(), 1


def penalty_of(model, kind, x, mask, **options):
    torch.manual_seed(0)
    regularizer = kind(model, example_inputs=x, weight=1.0, **options)
    regularizer.set_mask(mask)
    model(x)
    return regularizer(torch.arange(BATCH) % 3)


@pytest.mark.parametrize("length", [5, 6])
@pytest.mark.parametrize(
    ("kind", "options"),
    [(MeanSquare, {}), (Shade, {}), (VarianceConstancy, {}), (Edm, {"groups": 2}), (SumOfCubes, {})],
)
def test_a_convolution_is_masked_like_a_linear_layer(kind, options, length, caplog):
    penalties = [penalty_of(Pointwise(is_conv), kind, *batch(length), **options) for is_conv in (False, True)]
    torch.testing.assert_close(*penalties)
    assert not caplog.messages


def test_mutual_information_does_not_see_the_padding_of_a_convolution():
    x, mask = batch(5)
    other_x = torch.where(mask[..., None], x, 9.0)
    penalties = [penalty_of(Pointwise(True), MutualInformation, one, mask, toward="label") for one in (x, other_x)]
    torch.testing.assert_close(*penalties)


@pytest.mark.parametrize("has_convolutions", [False, True])
@pytest.mark.parametrize("pooling", ["mean", "max_plus_min"])
def test_reve_pools_only_the_tokens(pooling, has_convolutions, caplog):
    x, mask = batch(5)
    mask[0] = mask[0].flip(0)  # padding on the left
    reference = Pointwise(False)
    features = [reference.hidden(row[keep]).relu() for row, keep in zip(x, mask, strict=True)]
    scores = [reference.head(row) for row in features]
    logits = torch.stack([row.mean(0) if pooling == "mean" else row.amax(0) + row.amin(0) for row in scores])
    tokens = torch.cat(features)
    entropy = -log_density(tokens).sum() / len(tokens)
    expected = nn.functional.cross_entropy(logits, torch.arange(BATCH) % 3) + entropy

    penalty = penalty_of(Pointwise(has_convolutions), Reve, x, mask, pooling=pooling, variance=0, variable="y", draws=1)
    torch.testing.assert_close(penalty, expected)
    assert not caplog.messages


def test_a_run_of_an_earlier_release_keeps_the_padding_of_convolutions():
    model, (x, mask) = Pointwise(True), batch(5)
    square = MeanSquare(model, weight=1.0)
    square.mask_only_features_last()
    square.set_mask(mask)
    model(x)
    torch.testing.assert_close(square(None), Pointwise(False).hidden(x).square().mean())
