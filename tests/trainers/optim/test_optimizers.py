"""Optimizers: agreement with torch, weight decay, custom classes, restored state, invalid input."""

from functools import partial

import pytest
import torch
from pydantic import TypeAdapter, ValidationError
from torch import nn

from gosgd.configs import load
from gosgd.configs.component_registry import Custom
from gosgd.trainers import data as datasets
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.components import build_initial_model
from gosgd.trainers.optim import QHM
from gosgd.trainers.optim.learning_rate_schedule import CosineConfig, LearningRateScheduler
from gosgd.trainers.optim.optimizers import OPTIMIZERS, build, param_group_options, restore
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.torch_settings.precision import Precision

ADAPTER = TypeAdapter(OPTIMIZERS.field())
REFERENCES = [
    ({"name": "sgd", "lr": 0.01}, torch.optim.SGD, {"lr": 0.01}),
    ({"name": "sgd", "lr": 0.02, "momentum": 0.9}, torch.optim.SGD, {"lr": 0.02, "momentum": 0.9}),
    (
        {"name": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 0.01, "lr": 0.01},
        torch.optim.SGD,
        {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01, "lr": 0.01},
    ),
    (
        {"name": "adam", "beta1": 0.8, "weight_decay": 0.1},
        torch.optim.Adam,
        {"betas": (0.8, 0.999), "weight_decay": 0.1},
    ),
    ({"name": "adamw", "lr": 0.01, "eps": 1e-6}, torch.optim.AdamW, {"lr": 0.01, "eps": 1e-6}),
]


def network(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(16, 2)).to(dtype)


def trained(model, optimizer):
    generator = torch.Generator().manual_seed(1)
    for _ in range(5):
        inputs = torch.randn(8, 1, 4, 4, generator=generator).to(next(model.parameters()).dtype)
        optimizer.zero_grad()
        model(inputs).square().sum().backward()
        optimizer.step()
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


@pytest.mark.parametrize(("config", "reference", "options"), REFERENCES)
def test_updates_match_torch_optimizers_up_to_rounding(config, reference, options):
    model = network(torch.float64)
    optimizer = build(ADAPTER.validate_python(config), model.parameters())
    assert type(optimizer) is reference
    twin = network(torch.float64)
    expected = trained(twin, reference(twin.parameters(), foreach=False, **options))
    torch.testing.assert_close(trained(model, optimizer), expected, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("name", OPTIMIZERS.names())
def test_fused_kernels_are_used_where_torch_has_them(name):
    config = OPTIMIZERS.config(name)()
    assert build(config, network().parameters()).defaults["fused"] is True
    complex_parameter = torch.zeros(2, dtype=torch.complex64, requires_grad=True)
    assert not build(config, [complex_parameter]).defaults["fused"]


@pytest.mark.parametrize("config", [{"name": "sgd", "momentum": 0.9, "nesterov": True}, {"name": "adam"}])
def test_fused_optimizer_matches_unfused_when_parameter_gets_first_gradient_in_later_step(config):
    ends = []
    for fused in (True, False):
        parameters = [nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(2))]
        optimizer = build(ADAPTER.validate_python(config), parameters)
        if not fused:
            options = {name: optimizer.param_groups[0][name] for name in optimizer.defaults}
            optimizer = type(optimizer)(parameters, **options | {"fused": False})
        for used in (parameters[:1], parameters, parameters[1:], parameters):
            optimizer.zero_grad()
            sum((parameter**3).sum() for parameter in used).backward()
            optimizer.step()
        ends.append(torch.cat(parameters))
    torch.testing.assert_close(*ends)


def test_qhm_matches_formula_across_option_changes_and_state_reload():
    parameters = [nn.Parameter(torch.ones(3, dtype=torch.float64)) for _ in range(2)]
    weights, averages = [torch.ones(3, dtype=torch.float64)] * 2, [0.0, 0.0]
    momentum, nu = 0.9, 0.7
    options = {"lr": 0.4, "momentum": momentum, "nu": nu, "weight_decay": 0.1}
    optimizer = QHM(parameters, **options)
    for step in range(20):
        rate = 0.4 / (1 + step)
        optimizer.param_groups[0]["lr"] = rate
        for at, parameter in enumerate(parameters):
            parameter.grad = None
            if step % (at + 2) == 0:  # each parameter has a gradient at different steps
                parameter.grad = torch.randn(3, dtype=torch.float64)
                gradient = parameter.grad + 0.1 * weights[at]
                averages[at] = momentum * averages[at] + (1 - momentum) * gradient
                weights[at] = weights[at] - rate * ((1 - nu) * gradient + nu * averages[at])
        optimizer.step()
        if step == 10:
            saved, optimizer = optimizer.state_dict(), QHM(parameters, **options)
            optimizer.load_state_dict(saved)
            momentum, nu = 0.8, 0.5
            optimizer.param_groups[0].update(momentum=momentum, nu=nu)
    torch.testing.assert_close([parameter.data for parameter in parameters], weights)
    with pytest.raises(ValueError, match=r"got lr=0.4, momentum=0.9, nu=1, .* expected .* 0 <= nu < 1"):
        QHM(parameters, **options | {"nu": 1})


def test_qhm_with_nu_equal_to_momentum_matches_nesterov():
    ours, theirs = network(torch.float64), network(torch.float64)
    expected = trained(theirs, torch.optim.SGD(theirs.parameters(), 0.01, momentum=0.9, nesterov=True))
    torch.testing.assert_close(trained(ours, QHM(ours.parameters(), 0.1, momentum=0.9, nu=0.9)), expected)


def test_loss_scaling_skips_a_step_of_qhm_whose_gradient_overflowed():
    parameter = nn.Parameter(torch.ones(2))
    optimizer, scaler = QHM([parameter], 1.0, momentum=0.5, nu=0.5), torch.amp.GradScaler("cpu", init_scale=4.0)
    for gradient in (torch.inf, 1.0):
        optimizer.zero_grad()
        scaler.scale((gradient * parameter).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    torch.testing.assert_close(parameter.data, torch.full((2,), 1 - (0.5 + 0.5 * 0.5)))


def decays(optimizer):
    return {id(tensor): group["weight_decay"] for group in optimizer.param_groups for tensor in group["params"]}


def test_weight_decay_applies_to_all_parameters_by_default():
    model = network()
    config = {"name": "sgd", "weight_decay": 0.5}
    assert set(decays(build(ADAPTER.validate_python(config), model.parameters())).values()) == {0.5}
    found = decays(build(ADAPTER.validate_python(config | {"decay": "weights"}), model.parameters()))
    expected = {id(p): 0.5 if name in ("0.weight", "3.weight") else 0.0 for name, p in model.named_parameters()}
    assert found == expected


def test_parameter_group_keeps_explicit_weight_decay():
    own = torch.zeros(3, 3, requires_grad=True)
    for decay in ("all", "weights"):
        config = ADAPTER.validate_python({"name": "adamw", "weight_decay": 0.5, "decay": decay})
        optimizer = build(config, [{"params": network().parameters()}, {"params": [own], "weight_decay": 0.0}])
        assert decays(optimizer)[id(own)] == 0
        assert 0.5 in decays(optimizer).values()


def test_optimizer_excludes_frozen_parameters():
    model = network()
    model[0].requires_grad_(False)
    assert len(decays(build(OPTIMIZERS.config("sgd")(), model.parameters()))) == 4
    model.requires_grad_(False)
    for nothing in (list(model.parameters()), []):
        with pytest.raises(ValueError, match="got no parameter that requires a gradient"):
            build(OPTIMIZERS.config("sgd")(), nothing)


@pytest.mark.parametrize(
    ("config", "field", "message"),
    [
        ({"name": "sgd", "nesterov": True}, "nesterov", "needs momentum above 0, got momentum 0"),
        ({"name": "sgd", "momentum": 1.0}, "momentum", "less than 1"),
        ({"name": "sgd", "lr": 0.0}, "lr", "greater than 0"),
        ({"name": "sgd", "weight_decay": -1e-4}, "weight_decay", "greater than or equal to 0"),
        ({"name": "sgd", "decay": "some"}, "decay", "weights"),
        ({"name": "adam", "momentum": 0.9}, "momentum", "Extra inputs"),
        ({"name": "adam", "beta2": 1.0}, "beta2", "less than 1"),
        ({"name": "sgd", "schedule": {"name": "cosine", "floor": 2.0}}, "floor", "less than or equal to 1"),
    ],
)
def test_invalid_optimizer_options_fail_validation_on_their_field(config, field, message):
    with pytest.raises(ValidationError, match=message) as error:
        ADAPTER.validate_python(config)
    assert field in error.value.errors()[0]["loc"][-2:], "in a union, the type follows the field"


def test_optimizer_config_parses_nested_lr_schedule():
    config = ADAPTER.validate_python({"name": "adam", "schedule": {"name": "cosine", "warmup": 5}})
    assert config.schedule == CosineConfig(warmup=5)


class OwnOptimizer(torch.optim.SGD):
    def __init__(self, parameters, speed):
        super().__init__(parameters, lr=speed)


def no_optimizer(parameters):
    return list(parameters)


def test_custom_optimizer_receives_parameters_and_options():
    config = ADAPTER.validate_python({"name": f"{__name__}:OwnOptimizer", "speed": 0.7})
    assert build(config, network().parameters()).param_groups[0]["lr"] == 0.7
    adagrad = build(Custom(name="torch.optim:Adagrad", lr=0.3), network().parameters())
    assert isinstance(adagrad, torch.optim.Adagrad) and adagrad.defaults["lr"] == 0.3


RUN = """\
name: own
data: {name: digits}
model: {name: mlp, hidden: [4]}
optimizer: {name: "torch.optim:NAdam", lr: 0.1, schedule: {name: multistep, milestones: [0.5], gamma: 0.1, warmup: 1}}
exchange: {method: none}
train: {steps: 8}
"""


def test_custom_optimizer_follows_lr_schedule(tmp_path):
    (tmp_path / "run.yaml").write_text(RUN)
    run = load(tmp_path / "run.yaml", [], RunConfig).config
    data = datasets.build(run.data)
    model = build_initial_model(run, data, torch.device("cpu"))
    batches = data.batches(rank=0, world_size=1, seed=0)
    local = SoloTrainer(run, model, batches, torch.device("cpu"))
    rates = []
    for step in range(8):
        local.step_at(step)
        rates.append(local.optimizer.param_groups[0]["lr"])
    assert isinstance(local.optimizer, torch.optim.NAdam)
    assert rates == pytest.approx([0.05, 0.1, 0.1, 0.1, 0.01, 0.01, 0.01, 0.01])
    with pytest.raises(ValueError, match=r"optimizer\.schedule\.warmup: got -1, expected a number >= 0"):
        load(tmp_path / "run.yaml", ["optimizer.schedule.warmup=-1"], RunConfig)


def by_shape(parameters, lr):
    """Return an SGD optimizer with separate parameter groups for weights and biases."""
    weights, others = ([one for one in parameters if (one.ndim > 1) == wanted] for wanted in (True, False))
    return torch.optim.SGD([{"params": weights, "weight_decay": 0.1}, {"params": others}], lr)


def test_optimizer_factory_can_define_parameter_groups(tmp_path):
    (tmp_path / "run.yaml").write_text(RUN)
    run = load(tmp_path / "run.yaml", [f"optimizer={{name: '{__name__}:by_shape', lr: 0.1}}"], RunConfig).config
    data = datasets.build(run.data)
    model = build_initial_model(run, data, torch.device("cpu"))
    batches = data.batches(rank=0, world_size=1, seed=0)
    local = SoloTrainer(run, model, batches, torch.device("cpu"))
    assert [len(group["params"]) for group in local.optimizer.param_groups] == [2, 2]


class Rateless(torch.optim.Optimizer):
    def __init__(self, parameters, **options):
        super().__init__(parameters, options)

    def step(self, closure=None):
        return None


@pytest.mark.parametrize(
    ("path", "options", "message"),
    [
        (f"{__name__}:OwnOptimizer", {"sped": 1}, "speed.*got.*sped.*expected options"),
        (f"{__name__}:no_optimizer", {}, "returned a list, expected a torch.optim.Optimizer"),
        (f"{__name__}:REFERENCES", {}, "is a list, expected a class or function"),
        ("torch.optim:Absent", {}, "has no 'Absent'"),
        (f"{__name__}:Rateless", {}, "has no learning rate `lr` in its parameter groups"),
        (f"{__name__}:Rateless", {"lr": None}, "has no learning rate `lr` in its parameter groups"),
        ("torch.optim:LBFGS", {}, "'torch.optim:LBFGS' needs a closure"),
    ],
)
def test_custom_optimizer_construction_failure_reports_reason(path, options, message):
    with pytest.raises(ValueError, match=message):
        build(Custom(name=path, **options), network().parameters())


class Counting(torch.optim.SGD):
    """An optimizer that stores a step count in its parameter groups."""

    def __init__(self, parameters, lr, momentum):
        super().__init__(parameters, lr=lr, momentum=momentum)
        for group in self.param_groups:
            group["count"] = 0

    def step(self, closure=None):
        for group in self.param_groups:
            group["count"] += 1
        return super().step(closure)


def test_restore_keeps_new_hyperparameters_and_saved_counters():
    model = network()
    first = Counting(model.parameters(), lr=0.1, momentum=0.9)
    then = param_group_options(first)
    LearningRateScheduler(first, lambda step, total: 0.5, 10).set(0)
    trained(model, first)
    for lr in (0.1, 0.02):
        second = Counting(model.parameters(), lr=lr, momentum=0.8)
        assert restore(second, first.state_dict(), then, param_group_options(second))
        LearningRateScheduler(second, lambda step, total: 0.5, 10).set(0)
        (group,) = second.param_groups
        assert (group["lr"], group["momentum"], group["count"]) == (0.5 * lr, 0.8, 5)
        assert len(second.state) == 6


class Wrapped(torch.optim.SGD):
    """An optimizer with a custom state dict layout."""

    def state_dict(self):
        return {"inner": super().state_dict()}

    def load_state_dict(self, state):
        super().load_state_dict(state["inner"])


def test_restore_supports_custom_state_dict_format():
    model = network()
    first, second = (Wrapped(model.parameters(), lr=0.1, momentum=0.9) for _ in range(2))
    trained(model, first)
    assert restore(second, first.state_dict(), param_group_options(first), param_group_options(second))
    assert len(second.state) == 6


def test_restore_skips_state_with_different_parameter_groups():
    model = network()
    optimizers = [
        build(ADAPTER.validate_python({"name": "adam", "decay": decay}), model.parameters())
        for decay in ("all", "weights")
    ]
    trained(model, optimizers[0])
    assert not restore(optimizers[1], optimizers[0].state_dict(), *map(param_group_options, optimizers))
    assert not optimizers[1].state


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_a_restored_state_is_on_the_device_and_shares_no_memory_with_the_saved_one(device):
    """The saved tensors are views of a checkpoint file, which another host may delete."""
    model = network()
    optimizers = [torch.optim.Adam(one.parameters()) for one in (model, network().to(device))]
    trained(model, optimizers[0])
    assert restore(optimizers[1], optimizers[0].state_dict(), *map(param_group_options, optimizers))
    for saved, restored in zip(*(optimizer.state.values() for optimizer in optimizers), strict=True):
        assert (restored["exp_avg"].device.type, restored["step"].device.type) == (device, "cpu")
        assert all(restored[name].data_ptr() != saved[name].data_ptr() for name in saved)


@pytest.fixture
def uninitialized_memory_is_nan():
    """Enable deterministic mode, in which torch fills the result of `empty_like` with NaN."""
    before = torch.are_deterministic_algorithms_enabled()
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(before)


def weights_after_an_overflow(make_optimizer):
    """Return the weights after four float16 steps, the first of which overflows."""
    weights = nn.Parameter(torch.ones(4))
    optimizer, precision = make_optimizer([{"params": [weights]}]), Precision("fp16", torch.device("cpu"))
    for factor in (torch.inf, 1.0, 2.0, 3.0):
        optimizer.zero_grad()
        precision.scaler.scale(factor * weights.sum()).backward()
        precision.step(optimizer)
    return weights.detach()


@pytest.mark.usefixtures("uninitialized_memory_is_nan")
@pytest.mark.parametrize(("source", "dampening"), [("registry", 0), ("build", 0), ("custom", 0), ("custom", 0.5)])
def test_fused_sgd_equals_unfused_sgd_if_the_first_step_overflows(source, dampening):
    options = {"lr": 0.01, "momentum": 0.9}
    config = ADAPTER.validate_python({"name": "sgd", **options})
    custom = ADAPTER.validate_python({"name": "torch.optim:SGD", "fused": True, "dampening": dampening, **options})
    fused = {
        "registry": partial(OPTIMIZERS.get("sgd"), config),
        "build": partial(build, config),
        "custom": partial(build, custom),
    }
    expected = weights_after_an_overflow(partial(torch.optim.SGD, dampening=dampening, **options))
    torch.testing.assert_close(weights_after_an_overflow(fused[source]), expected)
