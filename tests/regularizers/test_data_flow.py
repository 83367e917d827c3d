"""The tensor that a regularizer sees with `at: activation`."""

import pytest
import torch
from support import architectures
from support.regularizers import Keeper, assert_same_with_gradients, shade_formula, vcl_formula
from torch import nn
from torch.nn import functional

from gosgd.regularizers import MeanSquare, MutualInformation, Reve, Shade, VarianceConstancy
from gosgd.trainers import models
from gosgd.trainers.models.layers import MaxMin
from gosgd.trainers.models.wide_resnet import WideResNetConfig
from gosgd.utils.stored_selection import selection_of_run

TARGETS = torch.zeros(6)


class Model(nn.Module):
    """A model whose classifier is registered first but runs last. `function` tags the expected tensors with `mark`."""

    def __init__(self, function):
        super().__init__()
        self.head, self.function, self.marked = nn.Linear(1, 2), function, {}
        self.a, self.b, self.c, self.dense = *(nn.Conv1d(4, 4, 3, padding=1) for _ in range(3)), nn.Linear(4, 4)
        self.norm, self.wide_norm, self.relu, self.maxmin = (
            nn.BatchNorm1d(4),
            nn.BatchNorm1d(8),
            nn.ReLU(True),
            MaxMin(),
        )

    def mark(self, layer, tensor):
        self.marked.setdefault(layer, []).append(tensor.clone())
        return tensor

    def forward(self, x):
        self.marked = {}
        return self.head(self.function(self, x).flatten(1).mean(1, keepdim=True)).sigmoid()


def written_gelu(x):
    return 0.5 * x * (1 + torch.tanh(0.8 * (x + 0.044715 * x**3)))


def excited(m, x):
    y = m.norm(m.a(x))
    return m.mark("a", y * m.mark("dense", m.dense(y.mean(2))).sigmoid()[..., None] + x).relu()


FORMS = {
    "normalization": lambda m, x: m.relu(m.mark("a", m.norm(m.a(x)))),
    "normalization after the activation": lambda m, x: m.norm(m.mark("a", m.a(x)).relu_()),
    "functional normalization": lambda m, x: m.mark("a", functional.group_norm(m.a(x), 2)).tanh(),
    "pooling": lambda m, x: functional.relu(m.mark("a", functional.max_pool1d(m.a(x), 2))),
    "dropout": lambda m, x: functional.dropout(m.mark("a", m.a(x)), 0.5, m.training).relu(),
    "residual sum": lambda m, x: m.relu(m.mark("b", m.b(m.relu(m.mark("a", m.a(x)))) + m.c(x))),
    "pre-activation block": lambda m, x: m.mark("b", m.norm(m.c(x) + m.b(m.mark("a", m.a(x)).relu()))).relu(),
    "linear bottleneck": lambda m, x: m.mark("b", m.b(m.norm(m.a(x)))).clamp(min=0),
    "concatenation": lambda m, x: m.mark("a", m.wide_norm(torch.cat([x, m.a(x)], 1))).relu(),
    "gate": lambda m, x: functional.silu(m.mark("a", m.a(x))) * m.b(x),
    "half of a fused gate": lambda m, x: functional.silu(m.mark("a", m.a(x).chunk(2, 1)[0])),
    "written GELU": lambda m, x: written_gelu(m.mark("a", m.a(x))),
    "MaxMin": lambda m, x: m.maxmin(m.mark("a", m.norm(m.a(x)))),
    "squeeze and excitation": excited,
    "one call of two": lambda m, x: m.mark("a", m.a(m.a(x))).relu(),
}


@pytest.mark.parametrize("has_example", [True, False])
@pytest.mark.parametrize("form", FORMS)
def test_regularizer_captures_input_of_activation_function(form, has_example, caplog):
    model, x = Model(FORMS[form]), torch.randn(6, 4, 4)
    keeper, shade = (kind(model, example_inputs=x if has_example else None) for kind in (Keeper, Shade))
    for _ in range(2):
        model(x)
        keeper(TARGETS)
        torch.testing.assert_close(keeper.seen, model.marked, rtol=0, atol=0)
        assert shade(TARGETS) > 0
    assert not caplog.messages
    resumed = Shade(Model(FORMS[form]), example_inputs=x if has_example else None)
    resumed.load_state_dict(shade.state_dict())
    torch.testing.assert_close(resumed.state_dict(), shade.state_dict())


def backwards():
    """Declares its layers in the reverse order of their calls, and has two heads that end in an activation function."""

    def function(m, x):
        features = m.second(m.first(x).relu()).relu()
        return torch.cat([m.value(features).tanh(), m.policy(features).sigmoid()], 1)

    layers = {name: architectures.linear() for name in ("policy", "value", "second", "first")}
    return architectures.Model(function, **layers)


@pytest.mark.parametrize("has_example", [True, False])
@pytest.mark.parametrize(
    ("at", "version", "expected"),
    [
        ("activation", 15, "first second"),
        ("layer", 15, "first second"),
        ("activation", 14, "first second value"),
        ("layer", 14, "second value policy"),
    ],
)
def test_heads_are_left_out_wherever_they_are_declared(at, version, expected, has_example):
    model, x = backwards(), torch.randn(6, 8)
    with selection_of_run(version):
        shade = Shade(model, at=at, example_inputs=x if has_example else None)
        model(x)
        assert shade(TARGETS) > 0
    assert set(shade.layers) == set(expected.split())


def test_the_last_layers_are_those_that_run_last():
    model, x = backwards(), torch.randn(6, 8)
    assert list(MutualInformation(model, example_inputs=x).layers) == ["second"]
    reve = Reve(model := architectures.head_first(), example_inputs=x)
    model(x)
    assert reve(TARGETS.long()).isfinite() and list(reve.layers) == ["head"]


def test_feature_dimension_is_tracked_through_transpose():
    model = Model(lambda m, x: m.mark("dense", m.norm(m.dense(x).transpose(1, 2))).relu())
    shade = Shade(model, weight=1.0)
    model(torch.randn(6, 4, 4))
    shade(TARGETS)
    (y,) = model.marked["dense"]
    torch.testing.assert_close(shade.averages("dense").p0, 0.4 + 0.2 * (-y.relu()).exp().mean((0, 2)))


@pytest.mark.parametrize(
    ("options", "function"),
    [
        ({"layers": ["a"]}, FORMS["normalization"]),
        ({"layers": ["a"], "at": "layer"}, lambda m, x: m.norm(m.mark("a", m.a(x))).relu()),
        ({"layers": ["a"]}, lambda m, x: m.b(m.mark("a", m.norm(m.a(x))))),
        ({"layers": ["n*rm"]}, lambda m, x: (m.mark("norm", m.norm(m.a(x))) + x).relu()),
        ({"layers": ["relu"]}, lambda m, x: m.mark("relu", m.relu(m.a(x)))),
    ],
)
def test_regularizer_captures_preactivation_for_weight_layer_and_output_for_other_module(options, function):
    model = Model(function)
    keeper = Keeper(model, **options)
    model(torch.randn(6, 4, 4))
    keeper(TARGETS)
    torch.testing.assert_close(keeper.seen, model.marked)


@pytest.mark.parametrize(
    ("function", "warning"),
    [
        (lambda m, x: m.a(x).abs(), "has found no activation function"),
        (lambda m, x: m.a(m.b(x).relu() if m.training else x).relu(), "the same path through the model: b;"),
        (lambda m, x: (m.a(x) if m.training else m.norm(m.a(x))).relu(), "the same path through the model: a;"),
    ],
)
def test_untraceable_data_flow_warns_once(function, warning, caplog):
    model = Model(function)
    square = MeanSquare(model)
    for _ in range(2):
        model(torch.randn(6, 4, 4))
        square(TARGETS)
    assert caplog.text.count(warning) == 1


def test_calling_forward_directly_still_regularizes_but_warns(caplog):
    model = Model(FORMS["normalization"])
    square = MeanSquare(model)
    model.forward(torch.randn(6, 4, 4))
    assert square(TARGETS) > 0
    assert "pass example_inputs" in caplog.text


def test_tracing_pass_preserves_inputs_buffers_and_rng_state():
    results = []
    for regularized in (False, True):
        torch.manual_seed(0)
        model = Model(lambda m, x: m.norm(m.a(x.add_(torch.randn_like(x)))).relu())
        if regularized:
            Shade(model)
        results.append((model(torch.ones(6, 4, 4)), model.state_dict()))
    torch.testing.assert_close(*results, rtol=0, atol=0)


def wide_resnet(scale=1.0):
    torch.manual_seed(0)
    model = models.build(WideResNetConfig(depth=16, k=1, width=0.25), (3, 8, 8), 10).double()
    for module in model.modules():
        if isinstance(module, nn.Conv2d):
            module.weight.data *= scale
        elif isinstance(module, nn.BatchNorm2d):
            module.eps = 1e-30
    return model, torch.randn(6, 3, 8, 8).double()


FORMULAS = {
    Shade: lambda y: shade_formula(y.movedim(1, -1).flatten(0, -2)),
    VarianceConstancy: vcl_formula,
    MeanSquare: lambda y: (y**2).mean(),
}


@pytest.mark.parametrize("kind", FORMULAS)
def test_resnet_penalty_matches_formula_on_relu_inputs(kind):
    model, x = wide_resnet()
    regularizer, entering = kind(model, weight=1.0, example_inputs=x), []
    for module in model.modules():
        if isinstance(module, nn.ReLU):
            module.register_forward_pre_hook(lambda _, inputs: entering.append(inputs[0]))
    model(x)
    assert_same_with_gradients(regularizer(TARGETS), sum(map(FORMULAS[kind], entering)), model)


@pytest.mark.parametrize("at", ["activation", "layer"])
@pytest.mark.parametrize("kind", FORMULAS)
def test_penalty_is_scale_invariant_only_when_taken_after_normalization(kind, at):
    penalties = []
    for scale in (1.0, 0.1):
        model, x = wide_resnet(scale)
        regularizer = kind(model, at=at, example_inputs=x)
        model(x)
        penalties.append(regularizer(TARGETS).item())
    assert (penalties[0] == pytest.approx(penalties[1], rel=1e-9)) == (at == "activation")
