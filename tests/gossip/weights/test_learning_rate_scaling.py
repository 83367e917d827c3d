"""Learning-rate scaling changes an optimizer's update, and nothing else."""

import copy

import pytest
import torch

import gosgd
from gosgd.gossip.weights.learning_rate_scaling import LearningRateScaling

OPTIMIZERS = {
    "sgd": lambda model, lr: torch.optim.SGD(model.parameters(), lr, momentum=0.9, weight_decay=0.1),
    "adamw": lambda model, lr: torch.optim.AdamW(model.parameters(), lr),
    "fused adamw with a tensor": lambda model, lr: torch.optim.AdamW(model.parameters(), torch.tensor(lr), fused=True),
    "muon": lambda model, lr: gosgd.MuonAdamW(model, lr=lr),
}


def scaled(optimizer, factor=2.0):
    scaling = LearningRateScaling(lambda: factor)
    scaling.attach(optimizer)
    return scaling


def one_weight(optimizer_class=torch.optim.SGD):
    weight = torch.nn.Parameter(torch.zeros(()))
    weight.grad = torch.tensor(-1.0)
    return weight, optimizer_class([weight], lr=1.0)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_scaled_step_matches_optimizer_with_higher_learning_rate(name):
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    reference = copy.deepcopy(model)
    optimizer = OPTIMIZERS[name](model, 0.125)
    scaled(optimizer)
    for module, its_optimizer in ((model, optimizer), (reference, OPTIMIZERS[name](reference, 0.25))):
        for _ in range(3):
            its_optimizer.zero_grad()
            module(torch.ones(4)).square().sum().backward()
            its_optimizer.step()
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), rtol=0, atol=0)
    assert all(group["lr"] == 0.125 for group in optimizer.param_groups)


@pytest.mark.parametrize("keyword", [False, True])
def test_closure_reads_and_writes_unscaled_learning_rate(keyword):
    weight, optimizer = one_weight()
    scaled(optimizer)

    def closure():
        optimizer.param_groups[0]["lr"] += 2
        return 7.0

    assert (optimizer.step(closure=closure) if keyword else optimizer.step(closure)) == 7.0
    assert (weight.item(), optimizer.param_groups[0]["lr"]) == (6.0, 3.0)


def test_optimizer_calling_super_step_is_scaled_once():
    class Subclass(torch.optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    one_weight()  # creates an SGD first, because torch wraps a class's `step` with hooks at its first instance
    weight, optimizer = one_weight(Subclass)
    scaled(optimizer)
    optimizer.step()
    assert (weight.item(), optimizer.param_groups[0]["lr"]) == (2.0, 1.0)


def test_learning_rate_decay_inside_optimizer_step_is_preserved():
    class Decaying(torch.optim.Optimizer):
        def __init__(self, parameters, lr):
            super().__init__(parameters, {"lr": lr})

        def step(self):
            self.param_groups[0]["lr"] *= 0.5

    _, optimizer = one_weight(Decaying)
    scaled(optimizer)
    optimizer.step()
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_learning_rate_is_restored_after_step_raises():
    weight, optimizer = one_weight()
    scaling = scaled(optimizer)
    failing = optimizer.register_step_pre_hook(lambda *_: 1 / 0)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            optimizer.step()
    failing.remove()
    scaling.close()
    optimizer.step()
    assert weight.item() == 1.0


def test_wrapper_optimizer_is_detected_and_scaled_once():
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, parameters, lr):
            super().__init__(parameters, {"lr": lr})
            self.inner = torch.optim.SGD(parameters, lr)

        def step(self):
            self.inner.param_groups[0]["lr"] = self.param_groups[0]["lr"]
            self.inner.step()

    weight, optimizer = one_weight(Wrapper)
    scaling = LearningRateScaling(lambda: 2.0)
    scaling.search([weight])
    optimizer.step()
    scaling.close()
    assert weight.item() == 2.0


def test_self_scheduling_optimizer_is_not_scaled_and_warns_once(caplog):
    class Scheduled(torch.optim.Optimizer):
        def __init__(self, parameters, lr):
            super().__init__(parameters, {"lr": lr})

        def step(self):
            self.param_groups[0]["lr"] = 0.25

    _, optimizer = one_weight(Scheduled)
    scaling = scaled(optimizer)
    for _ in range(3):
        optimizer.step()
    assert (optimizer.param_groups[0]["lr"], scaling.applied) == (0.25, 1.0)
    assert caplog.text.count("sets its own learning rate") == 1


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.torch.jit.script_method. is")
def test_a_compiled_step_is_scaled(caplog):
    """A compiled step writes back an equal learning rate as a new object, which must not count as a change."""
    weight, optimizer = one_weight(torch.optim.Adam)
    factor = 1.0
    LearningRateScaling(lambda: factor).attach(optimizer)
    step = torch.compile(optimizer.step, backend="eager")
    for factor in (1.0, 1.5, 1.75, 1.25, 2.0):  # noqa: B007 (the scaling reads it)
        step()
    assert weight.item() == pytest.approx(7.5, rel=1e-4)
    assert "sets its own learning rate" not in caplog.text
