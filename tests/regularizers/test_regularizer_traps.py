"""Every regularizer, and the example of the manual, gives the same result however the model is written and run."""

import copy
from dataclasses import dataclass

import pytest
import torch
from support.regularizers import KINDS
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint


@dataclass
class Way:
    in_place: bool = False
    shared_relu: bool = False
    checkpointing: bool = False
    reentrant: bool = False
    accumulation: bool = False
    autocast: bool = False
    compiler: str | None = None
    example: bool = True


class Block(nn.Module):
    def __init__(self, way):
        super().__init__()
        self.in_place = way.in_place
        self.first, self.norm, self.second = nn.Linear(8, 16), nn.LayerNorm(16), nn.Linear(16, 8)
        self.relu = nn.ReLU(way.in_place)
        self.last_relu = self.relu if way.shared_relu else None

    def forward(self, x):
        y = self.second(self.relu(self.norm(self.first(x))))
        y = y.add_(x) if self.in_place else y + x
        return functional.relu(y, self.in_place) if self.last_relu is None else self.last_relu(y)


class Network(nn.Module):
    """A model that calls the same block twice."""

    def __init__(self, way):
        super().__init__()
        torch.manual_seed(0)
        self.way, self.stem, self.block, self.head = way, nn.Linear(5, 8), Block(way), nn.Linear(8, 3)

    def forward(self, x):
        x = functional.relu(self.stem(x), self.way.in_place)
        for _ in range(2):
            x = checkpoint(self.block, x, use_reentrant=self.way.reentrant) if self.way.checkpointing else self.block(x)
        return self.head(x)


def batch(seed):
    torch.manual_seed(seed)
    return torch.randn(64, 5), torch.arange(64) % 3


def three_passes(name, way):
    """Return the penalties of three batches, their summed gradients, and the regularizer's buffers."""
    model = called = Network(way)
    needs_example = way.example or name in ("vcl", "mutual_information")
    regularizer = KINDS[name](model, weight=1.0, example_inputs=batch(9)[0] if needs_example else None)
    if way.compiler:
        torch.compiler.reset()
        called = torch.compile(model, backend=way.compiler, fullgraph=not way.checkpointing)
    penalties = []
    for seed in range(3):
        x, y = batch(seed)
        with torch.autocast("cpu", torch.bfloat16, enabled=way.autocast):
            called(x)
            penalties.append(regularizer(y))
        if not way.accumulation:
            penalties[-1].backward()
    if way.accumulation:
        (sum(penalties) / 3).backward()
    parameters = [*model.parameters(), *regularizer.parameters()]
    gradient = torch.cat([(torch.zeros_like(one) if one.grad is None else one.grad).flatten() for one in parameters])
    return torch.stack(penalties).detach(), gradient * (3 if way.accumulation else 1), *regularizer.buffers()


WAYS = [
    pytest.param(Way(in_place=True), id="in place"),
    pytest.param(Way(shared_relu=True, in_place=True), id="one ReLU for two layers"),
    pytest.param(Way(checkpointing=True, in_place=True), id="checkpointing"),
    pytest.param(Way(accumulation=True), id="accumulation"),
    pytest.param(Way(autocast=True, example=False), id="autocast"),
    pytest.param(Way(example=False), id="no example"),
    pytest.param(Way(compiler="aot_eager", in_place=True), id="compiled", marks=pytest.mark.slow),
    pytest.param(Way(compiler="aot_eager", example=False), id="compiled, no example", marks=pytest.mark.nightly),
    pytest.param(Way(compiler="aot_eager", checkpointing=True), id="compiled checkpointing", marks=pytest.mark.nightly),
    pytest.param(Way(compiler="inductor", shared_relu=True), id="inductor", marks=pytest.mark.nightly),
]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # raised by torch.compile's imports
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile hides it unless warnings are errors
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.in_ci("compiled-shade", "compiled-vcl")
def test_equivalent_ways_to_run_model_give_same_penalty_gradients_and_state(name, way):
    for got, expected in zip(three_passes(name, way), three_passes(name, Way()), strict=True):
        assert got.dtype == torch.float32
        assert (got - expected).norm() / expected.norm() < (0.15 if way.autocast else 1e-4)


def test_docs_example_penalizes_both_calls_of_reused_block():
    model = Network(Way())
    block, stem = model.block, model.stem(batch(0)[0])
    x, inner, sums = stem.relu(), [], []
    for _ in range(2):
        inner.append(block.norm(block.first(x)))
        sums.append(block.second(inner[-1].relu()) + x)
        x = sums[-1].relu()
    expected = sum(y.abs().mean() for y in (stem, torch.cat(inner), torch.cat(sums)))
    torch.testing.assert_close(three_passes("manual", Way())[0][0], expected)


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("name", [name for name in KINDS if name != "reve"])
def test_reentrant_activation_checkpointing_of_regularized_layer_is_rejected(name):
    with pytest.raises(ValueError, match="pass use_reentrant=False"):
        three_passes(name, Way(checkpointing=True, reentrant=True))
    assert not torch.overrides.has_torch_function((torch.ones(1),))


def test_multiple_regularizers_and_model_copies_do_not_interfere():
    model, names = Network(Way(in_place=True)), ["shade", "manual", "mean_square"]
    regularizers = [KINDS[name](model, weight=1.0) for name in names]
    x, y = batch(0)
    model(x)
    copy.deepcopy(model)(2 * x)
    for name, regularizer in zip(names, regularizers, strict=True):
        torch.testing.assert_close(regularizer(y), three_passes(name, Way())[0][0])
