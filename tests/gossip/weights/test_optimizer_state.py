"""A CUDA graph holds the addresses of an optimizer's tensors, so loads and resets must keep them."""

import copy
from functools import partial

import pytest
import torch
from torch import nn, optim
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils._pytree import tree_leaves

from gosgd.gossip.methods.balanced_sync.training_state import TrainingState
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.optimizer_state import load_in_place, reset_state
from gosgd.trainers.loop.optimizers import LoopOptimizers
from gosgd.trainers.loop.user_state import encode, load_encoded

RESET_IN_PLACE = {
    "sgd": partial(optim.SGD, momentum=0.9),
    "fused sgd": partial(optim.SGD, momentum=0.9, fused=True),
    "amsgrad": partial(optim.Adam, amsgrad=True),
    "fused adamw": partial(optim.AdamW, fused=True),
    "adadelta": optim.Adadelta,
    "adamax": optim.Adamax,
    "muon": optim.Muon,
    "nadam": optim.NAdam,
    "radam": optim.RAdam,
    "rmsprop": partial(optim.RMSprop, momentum=0.5, centered=True),
}


def build(create=optim.AdamW, lr=0.1, steps=1):
    model = nn.ParameterList([torch.eye(3), torch.ones(3, 2)])
    optimizer = create([{"params": [parameter]} for parameter in model], lr=lr)
    train(model, optimizer, steps)
    return model, optimizer


def train(model, optimizer, steps):
    for _ in range(steps):
        for parameter in model:
            parameter.grad = parameter.detach().sin() + 0.3
        optimizer.step()


def tensors(optimizer):
    values = [*(optimizer.state[group["params"][0]] for group in optimizer.param_groups)]
    rates = [group["lr"] for group in optimizer.param_groups]
    return [leaf for leaf in tree_leaves([values, rates]) if isinstance(leaf, torch.Tensor)]


def assert_holds(optimizer, captured, expected):
    assert list(map(id, tensors(optimizer))) == list(map(id, captured))
    torch.testing.assert_close(captured, tensors(expected), rtol=0, atol=0)


@pytest.mark.parametrize("has_other_length", [False, True])
def test_resumed_loop_keeps_its_moments_and_scheduled_learning_rate_in_place(has_other_length):
    def attach(steps, length):
        model, optimizer = build(lr=torch.tensor(0.1), steps=steps)
        attached = LoopOptimizers([optimizer], [CosineAnnealingLR(optimizer, length)], model, [])
        attached.settings = repr(length)
        return optimizer, attached

    (_, stopped), (optimizer, resumed) = attach(5, 10), attach(1, 20 if has_other_length else 10)
    expected, uninterrupted = attach(5, 20 if has_other_length else 10)
    stopped.advance(4)
    uninterrupted.advance(4)
    captured = tensors(optimizer)
    assert resumed.load_state_dict(copy.deepcopy(stopped.state_dict()))
    assert_holds(optimizer, captured, expected)


def test_optimizer_in_the_state_of_a_loop_is_loaded_in_place():
    (_, saved), (_, optimizer) = build(steps=4), build()
    captured = tensors(optimizer)
    load_encoded(optimizer, encode(saved.state_dict()))
    assert_holds(optimizer, captured, saved)


def test_worker_that_rejoins_balanced_sync_loads_in_place():
    (peer_model, saved), (model, optimizer) = build(steps=4), build()
    captured = tensors(optimizer)
    state = TrainingState(FlatParameters(peer_model), [peer_model], [saved]).state_dict()
    TrainingState(FlatParameters(model), [model], [optimizer]).load_state_dict(state)
    assert_holds(optimizer, captured, saved)


def test_groups_that_share_a_learning_rate_tensor_get_their_own_saved_rates():
    (_, saved), (_, optimizer) = build(), build(lr=torch.tensor(0.1))
    saved.param_groups[0]["lr"], saved.param_groups[1]["lr"] = 0.5, torch.tensor(0.25)
    shared = optimizer.param_groups[0]["lr"]
    load_in_place(optimizer, saved.state_dict())
    assert (shared, optimizer.param_groups[1]["lr"]) == (0.5, 0.25)


@pytest.mark.parametrize("is_restart", [False, True])
@pytest.mark.parametrize("name", [*RESET_IN_PLACE, "rprop"])
def test_reset_optimizer_trains_like_a_new_one(name, is_restart):
    create = RESET_IN_PLACE.get(name, optim.Rprop)
    (model, optimizer), (new_model, new) = build(create, steps=3), build(create, steps=0)
    captured, gradient = tensors(optimizer), model[0].grad
    if is_restart:  # which loads only the options
        load_in_place(optimizer, new.state_dict())
    else:
        reset_state(optimizer)
        assert model[0].grad is gradient and not gradient.any()
    new_model.load_state_dict(model.state_dict())
    train(model, optimizer, 2)
    train(new_model, new, 2)
    torch.testing.assert_close(model.state_dict(), new_model.state_dict(), rtol=0, atol=0)
    if name in RESET_IN_PLACE:
        assert_holds(optimizer, captured, new)
