"""The inputs of an update rule in a single worker, and the errors for invalid rules."""

import copy

import numpy as np
import pytest
import torch
from support import schedules
from torch import nn

import gosgd
from gosgd.configs import dump, load
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.trainers.config import RunConfig, get_method_options


def attach(model, optimizer, rule, **options):
    return gosgd.attach(model, optimizer, method="matrix", **{"schedule": "ring", "rule": rule, **options})


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


class Doubles(gosgd.UpdateRule):
    def init(self, weights):
        return {"seen": []}

    def gradient(self, gradient, weights, state, mix):
        state["seen"].append((self.step, self.lr, gradient, weights))
        return 2 * mix(gradient)

    def exchange(self, weights, state, mix):
        return mix(weights.double(), torch.tensor(True), decode=lambda values, _: values.float())


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("clips", [False, True])
def test_rule_gets_unscaled_clipped_gradients_and_zeros_on_amp_overflow(fused, clips):
    model = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.2, fused=fused)
    reference = torch.optim.SGD(plain.parameters(), 0.2, weight_decay=0.1)
    scaler = torch.amp.GradScaler("cpu")
    expected = []
    with attach(model, optimizer, Doubles) as exchange:
        for step in range(3):
            optimizer.zero_grad()
            reference.zero_grad()
            for inputs in torch.randn(2, 1, 2, 3, 3):
                scaler.scale(model(inputs).square().mean() * (torch.inf if step == 1 else 1)).backward()
                plain(inputs).square().mean().backward()
            if clips:
                scaler.unscale_(optimizer)
                for one in (model, plain):
                    nn.utils.clip_grad_norm_(one.parameters(), 0.1)
            gradient = flat(one.grad for one in plain.parameters()) * (step != 1)
            expected.append((step, 0.1, gradient, flat(plain.parameters())))
            scaler.step(optimizer)
            scaler.update()
            if step != 1:
                reference.step()
        torch.testing.assert_close(exchange.state_dict()["rule"]["state"]["seen"], expected)
    torch.testing.assert_close(flat(model.parameters()), flat(plain.parameters()))
    assert scaler.get_scale() == 2**15 and optimizer._step_supports_amp_scaling == fused


def test_rule_supports_optimizer_closure_and_mixed_dtypes():
    class Shifts(Doubles):
        def exchange(self, weights, state, mix):
            return weights + 10 * self.tau

    model = nn.ParameterList([torch.zeros(2), torch.zeros(1, dtype=torch.bfloat16), torch.zeros(1)])
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with attach(model, optimizer, Shifts, allow=["low_precision_weights"]):
        optimizer.step(lambda: (model[0].sum() + model[1].sum()).backward())
    assert flat(model).tolist() == [8, 8, 8, 10]


def test_rule_runs_in_the_step_after_a_closure_raised():
    def oversized_batch():
        raise torch.OutOfMemoryError

    model = nn.ParameterList([torch.zeros(1)])
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with attach(model, optimizer, Doubles):
        with pytest.raises(torch.OutOfMemoryError):
            optimizer.step(oversized_batch)
        optimizer.step(lambda: model[0].sum().backward())
    assert flat(model).tolist() == [-2]


def rule_with(**members):
    return type("Mine", (gosgd.UpdateRule,), members)


@pytest.mark.parametrize(
    ("rule", "complaint"),
    [
        ("fedprox", "got the name 'fedprox', expected .*gosgd:FedProx"),
        ("torch.nn:Linear", "expected 'module:Class' of a gosgd.UpdateRule"),
        ({"name": "gosgd:FedProx", "nu": 1}, "unexpected keyword argument 'nu'"),
        ({"name": "gosgd:FedProx", "mu": -1}, "got mu=-1, expected 0 or more"),
        (rule_with(gradients=lambda self: None), "never calls, expected `gradient`"),
        (rule_with(lr=0.5), "got an attribute `lr`"),
        (rule_with(exchange=lambda self, weights: weights), r"expected exchange\(weights, state, mix\)"),
        (rule_with(exchange=lambda self, weights, state, mix: None), "got NoneType from `exchange` of step 0"),
        (rule_with(exchange=lambda self, weights, state, mix: mix(weights, weights)), "expected one floating-point"),
        (rule_with(exchange=lambda self, weights, state, mix: mix(1.0)), r"got mix\(float\)"),
        (rule_with(init=lambda self, weights: None), "from init, expected a dict"),
        (rule_with(init=lambda self, weights: {"a": np.zeros(1)}), "cannot be checkpointed: got numpy.ndarray in a"),
    ],
)
def test_invalid_rule_is_rejected(rule, complaint):
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with pytest.raises(ValueError, match=complaint), attach(model, optimizer, rule):
        optimizer.step()


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"schedule": schedules.push(0, 4)}, "do not support push-sum"),
        ({"schedule": schedules.ring_and_center(1, 4)}, "central variable"),
        ({"schedule": "one_peer_exponential"}, "changes between rounds"),
        ({"schedule": "ring", "gamma": 0.1}, "exchange.rule.gamma"),
        ({"schedule": "ring", "trace": "events"}, "cannot run a rule"),
    ],
)
def test_options_incompatible_with_rule_are_rejected(options, complaint):
    with pytest.raises(ValueError, match=complaint):
        MatrixConfig(rule="gosgd:ChocoSign", **options).check(4)


def test_setup_that_bypasses_gradient_hook_of_update_rule_raises():
    model = nn.Linear(2, 2)
    with pytest.raises(ValueError, match="a second optimizer"):
        attach(model, [torch.optim.SGD([one], 0.1) for one in model.parameters()], Doubles)
    exchange = gosgd.build("matrix", model, schedule="ring", rule=Doubles)
    with pytest.raises(ValueError, match="without a call of `gradient`"), exchange:
        exchange.step()


class KeepsAttributes(gosgd.UpdateRule):
    def __init__(self):
        self.calls, self.generator = 0, torch.Generator().manual_seed(0)

    def exchange(self, weights, state, mix):
        self.calls += 1
        noise = torch.randn(weights.shape, generator=self.generator)
        self.velocity = getattr(self, "velocity", 0) + noise / self.calls
        return weights + self.velocity


def train_with_attributes(steps, saved=None, first_step=0):
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    with gosgd.build("matrix", model, schedule="ring", rule=KeepsAttributes) as exchange:
        if saved is not None:
            model.load_state_dict(saved[0])
            exchange.load_state_dict(saved[1])
        exchange.start(first_step)
        for _ in range(steps):
            exchange.step()
        return copy.deepcopy(model.state_dict()), exchange.state_dict()


def test_attributes_that_a_rule_changes_survive_every_resume():
    resumed = train_with_attributes(2, train_with_attributes(0, train_with_attributes(2), 2), 2)
    torch.testing.assert_close(resumed[0], train_with_attributes(4)[0], rtol=0, atol=0)


def test_the_state_of_a_later_step_is_not_discarded_at_step_0():
    train_with_attributes(1, train_with_attributes(0))
    with pytest.raises(ValueError, match=r"would be discarded; expected exchange\.start\(steps\)"):
        train_with_attributes(1, train_with_attributes(2))


def test_a_changed_attribute_that_cannot_be_checkpointed_stops_the_job_unless_it_is_allowed():
    class Forgetful(gosgd.UpdateRule):
        def exchange(self, weights, state, mix):
            self.last = weights.numpy()
            return weights

    with gosgd.build("matrix", nn.Linear(2, 2), schedule="ring", rule=Forgetful) as exchange:
        exchange.step()
        with pytest.raises(ValueError, match=r"(?s)would reset self\.last: got numpy\.ndarray.*add rule_state to"):
            exchange.state_dict()
        exchange.job.checks.allow(["rule_state"])
        assert exchange.state_dict()


@pytest.mark.parametrize("rule", [None, Doubles])
def test_a_schedule_function_is_called_once_for_each_round(rule):
    calls = []
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with attach(model, optimizer, rule, schedule=lambda step, workers: calls.append(step), tau=2.5):
        for _ in range(10):
            optimizer.step()
    assert calls == [0, 1, 2, 3]


def clashing_schedule(step, workers, rule="default", local="default"):
    clashing_schedule.received = rule, local


@pytest.mark.parametrize(
    ("keys", "received"),
    [
        ("", ("default", "default")),
        ("rule: metropolis, local: 0.5", ("metropolis", 0.5)),
        ("rule: null, local: [a]", (None, ["a"])),
        ("rule: 'gosgd:FedProx'", ("default", "default")),
    ],
)
def test_schedule_function_receives_arguments_whose_names_clash_with_builtin_options(tmp_path, keys, received):
    given = load(
        "digits", [f"exchange={{method: matrix, schedule: '{__name__}:clashing_schedule', {keys}}}"], RunConfig
    )
    (tmp_path / "stored.yaml").write_text(dump(given.config))
    options = get_method_options(load(tmp_path / "stored.yaml", [], RunConfig).config)
    options.matrix(0, 2)
    assert clashing_schedule.received == received
    assert not options.local_patterns() and (options.update_rule() is not None) == ("FedProx" in keys)


def test_a_custom_method_can_change_the_default_of_a_built_in_option():
    class Options(MatrixConfig):
        blocks: int = 3

    assert Options(schedule="ring").streamed_blocks() == 3
