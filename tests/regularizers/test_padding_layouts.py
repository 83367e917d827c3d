"""A padding mask is [batch, length], whichever of the two comes first in a layer's output."""

import pytest
import torch
from torch import nn

from gosgd.regularizers import MeanSquare, Shade, VarianceConstancy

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
