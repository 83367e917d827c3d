"""Every selected layer that runs is recorded, and one that never runs is reported."""

import pytest
import torch
from torch import nn
from torch._dynamo.testing import CompileCounter
from torch.utils.checkpoint import checkpoint

from gosgd.regularizers import MeanSquare

pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile normally hides this warning
X, Y = torch.randn(6, 4, generator=torch.Generator().manual_seed(0)).requires_grad_(), torch.zeros(6)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.second = nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 4)
        self.is_skipped = False

    def forward(self, x):
        return x if self.is_skipped else torch.tanh(x + self.second(self.norm(self.first(x)).tanh()))


def blocks(count):
    torch.manual_seed(0)
    return nn.Sequential(*(Block() for _ in range(count)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "layers", [["*.first"], ["*.second"], [str(index) for index in range(12)]], ids=["norm", "sum", "block"]
)
def test_twelve_identical_blocks_share_their_compiled_code(layers):
    torch.compiler.reset()
    model, counter = blocks(12), CompileCounter()
    square = MeanSquare(model, layers=layers)
    model(X)
    expected = square(Y)
    for block in model:
        block.compile(backend=counter, fullgraph=True)
    for passes in (1, 3):
        with square.average_passes():
            for _ in range(passes):
                model(X)
        torch.testing.assert_close(square(Y), expected, rtol=1e-5, atol=0)
    assert 1 <= counter.frame_count <= 2  # a hook on the block itself is compiled separately


@pytest.mark.slow
def test_recomputing_compiled_blocks_does_not_add_to_the_next_penalty():
    torch.compiler.reset()
    model = blocks(2)
    square = MeanSquare(model, layers=["*.first"], example_inputs=X)
    model(2 * X)
    expected = square(Y)
    for block in model:
        block.compile(backend="aot_eager")
    for x in (X, 2 * X):
        checkpoint(model.forward, x, use_reentrant=False)
        penalty = square(Y)
        penalty.backward()
    assert penalty == expected


def test_reentrant_checkpointing_of_the_whole_model_is_rejected():
    model = blocks(1)
    square = MeanSquare(model)
    with pytest.raises(ValueError, match="pass use_reentrant=False"):
        (checkpoint(model, X, use_reentrant=True).sum() + square(Y)).backward()


def test_skipped_layers_are_allowed_but_one_that_never_runs_gets_a_warning(caplog):
    model = blocks(2)
    square = MeanSquare(model, layers=["*.first"], example_inputs=X)
    for step in range(60):
        model[0].is_skipped, model[1].is_skipped = step % 10 < 9, True
        model(X)
        assert (square(Y) == 0) == model[0].is_skipped
    (warning,) = caplog.messages
    assert "any of 50 batches" in warning and "with gradients: 1.first;" in warning


def test_a_model_that_is_its_own_layer_counts_as_one_pass():
    model = nn.Linear(4, 4)
    square = MeanSquare(model, layers=[""], weight=1.0)
    with square.average_passes():
        output = model(X)
    torch.testing.assert_close(square(Y), output.square().mean())
