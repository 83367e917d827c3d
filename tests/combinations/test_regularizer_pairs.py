"""For every pair of execution modes, each regularizer matches its float64 formula or raises a clear error."""

import contextlib

import pytest
import torch
import torch.distributed as dist
from covering_array import covering_array
from regularizer_oracle import Oracle
from support.regularizers import KINDS
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from gosgd.utils.errors import UserError

pytestmark = [
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),  # raised by torch.compile's imports
    pytest.mark.filterwarnings("ignore:The .grad attribute"),  # torch.compile hides it unless warnings are errors
    pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad"),
]
OPTIONS = {
    "edm": {"groups": 4},
    "reve": {"variance": 0.0, "density": "gaussian", "layers": None},
    "mutual_information": {"variance": 1e-40},
}
LAYERS = ["stem", "blocks.1.first", "blocks.2.first", "blocks.2.second"]
"""The regularized layers. Block 0 has none, so the other blocks must not reuse its compiled code."""
DIMENSIONS = {
    "kind": list(KINDS),
    "compiled": ["eager", "model", "model_in_place", "blocks", "blocks_in_place"],
    "created": ["before_compiling", "after_a_pass"],
    "checkpointing": ["stored", "checkpointed"],
    "precision": ["float64", "autocast"],
    "wrapper": ["bare", "ddp"],
    "backward": ["accumulated", "summed"],
    "passes": ["g", "gg", "gn", "ngg"],  # sequences of forward passes with (g) and without (n) gradients
    "blocks": ["distinct", "shared"],
    "weights": ["trained", "frozen"],
    "traced": ["example", "first_batch"],
}
FORBIDDEN = {frozenset({("kind", kind), ("traced", "first_batch")}) for kind in ("vcl", "mutual_information")}
ROWS = covering_array(DIMENSIONS, FORBIDDEN, seed=0)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.second = nn.Linear(8, 8), nn.LayerNorm(8, elementwise_affine=False), nn.Linear(8, 8)

    def forward(self, x):
        return torch.tanh(self.second(self.norm(self.first(x)).tanh_()) + x)


class Network(nn.Module):
    def __init__(self, row):
        super().__init__()
        self.stem, self.blocks, self.head = nn.Linear(5, 8), nn.ModuleList(Block() for _ in range(3)), nn.Linear(8, 3)
        self.order = (0, 1, 2, 1) if row["blocks"] == "shared" else (0, 1, 2)
        self.checkpointing = row["checkpointing"]
        if row["weights"] == "frozen":
            self.stem.requires_grad_(False)
            self.blocks[1].requires_grad_(False).eval()

    def body(self, x):
        for index in self.order:
            x = self.blocks[index](x)
        return x

    def forward(self, x):
        x = self.stem(x).tanh()
        if self.checkpointing == "stored":
            return self.head(self.body(x))
        return self.head(checkpoint(self.body, x, use_reentrant=self.checkpointing == "reentrant"))


def compile_model(model, how, backend="aot_eager"):
    if how == "model":
        return torch.compile(model, backend=backend)
    if how == "model_in_place":
        model.compile(backend=backend)
    for index, block in enumerate(model.blocks):
        if how == "blocks":
            model.blocks[index] = torch.compile(block, backend=backend)
        elif how == "blocks_in_place":
            block.compile(backend=backend)
    return model


@pytest.fixture(autouse=True)
def process_group(tmp_path):
    torch.compiler.reset()
    dist.init_process_group("gloo", store=dist.FileStore(str(tmp_path / "store"), 1), rank=0, world_size=1)
    # Restore torch's default, which creating a regularizer in an earlier test has changed.
    with torch._dynamo.config.patch(skip_nnmodule_hook_guards=True):
        yield
    dist.destroy_process_group()
    torch.compiler.reset()


def set_up(row, model, example):
    """Return the module to call, and the regularizer."""
    if row["created"] == "after_a_pass":
        called = compile_model(model, row["compiled"])
        with autocast(row):
            called(example)
    options = {"weight": 1.0, "layers": LAYERS, "example_inputs": example if row["traced"] == "example" else None}
    regularizer = KINDS[row["kind"]](model, **options | OPTIONS.get(row["kind"], {}))
    if row["created"] == "before_compiling":
        called = compile_model(model, row["compiled"])
    return DistributedDataParallel(called) if row["wrapper"] == "ddp" else called, regularizer


def autocast(row):
    # torch 2.10 caches weights that autocast has cast under no_grad, so later passes compute no gradients for them.
    cache = torch.__version__ >= "2.13"
    return torch.autocast("cpu", torch.bfloat16, enabled=row["precision"] == "autocast", cache_enabled=cache)


def check(row):
    """Compare the penalties of two micro-batches, and their summed gradients, with the reference formulas."""
    torch.manual_seed(0)
    dtype, tolerance = (torch.float64, 1e-9) if row["precision"] == "float64" else (torch.float32, 0.06)
    model, labels = Network(row).to(dtype), torch.arange(32) % 3
    trained = {name: one for name, one in model.named_parameters() if one.requires_grad}
    oracle = Oracle(row["kind"], model, LAYERS)
    called, regularizer = set_up(row, model, torch.randn(32, 5, dtype=dtype))
    loss = expected_loss = 0
    for is_last in (False, True):
        views = [(index + 1) * torch.randn(32, 5, dtype=dtype) for index in range(len(row["passes"]))]
        if row["kind"] == "mutual_information":
            oracle.copy_critics(regularizer)
        expected = oracle.penalty([x for x, mode in zip(views, row["passes"], strict=True) if mode == "g"], labels)
        with autocast(row), contextlib.ExitStack() as contexts:
            if row["wrapper"] == "ddp" and not is_last:
                contexts.enter_context(called.no_sync())
            if row["passes"].count("g") > 1:
                contexts.enter_context(regularizer.average_passes())
            for x, mode in zip(views, row["passes"], strict=True):
                with torch.set_grad_enabled(mode == "g"):
                    logits = called(x)
                loss = loss + 0 * logits.sum()  # DDP expects a gradient for every parameter
            penalty = regularizer(labels)
        margin = tolerance if row["kind"] == "reve" else 0  # REVE's two terms are of order 1, and can cancel
        assert penalty.item() == pytest.approx(expected.item(), rel=tolerance, abs=margin)
        loss, expected_loss = loss + penalty, expected_loss + expected
        if is_last or row["backward"] == "accumulated":
            loss.backward()
            loss = 0
    gradients = torch.autograd.grad(expected_loss, [oracle.weights[name] for name in trained], materialize_grads=True)
    expected = torch.cat([one.flatten() for one in gradients])
    got = torch.cat([one.grad.flatten() for one in trained.values()])
    assert (got - expected).norm() < tolerance * expected.norm()


def cases():
    """Yield the test cases. CI runs the eager rows, and one row per compile mode except the two named below."""
    seen = {"model_in_place", "blocks"}
    for row in ROWS:
        mark = pytest.mark.nightly if row["compiled"] in seen else pytest.mark.slow
        seen.add(row["compiled"])
        yield pytest.param(
            row, id="-".join(row[name] for name in DIMENSIONS), marks=() if row["compiled"] == "eager" else mark
        )


@pytest.mark.parametrize("row", list(cases()))
@pytest.mark.in_ci("reve-blocks_in_place*")
def test_penalty_and_gradients_equal_the_float64_formula(row):
    check(row)


@pytest.mark.slow
@pytest.mark.parametrize("compiled", DIMENSIONS["compiled"])
@pytest.mark.in_ci("blocks_in_place")
def test_reentrant_checkpointing_is_rejected(compiled):
    row = {name: values[0] for name, values in DIMENSIONS.items()}
    with pytest.raises(UserError, match=r"layer 'blocks\.1\.first' .* pass use_reentrant=False"):
        check(row | {"compiled": compiled, "checkpointing": "reentrant"})
