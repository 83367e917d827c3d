"""Contract tests for the exchange methods in a single process without a launcher."""

import copy
import multiprocessing
import resource
import time
import weakref

import pytest
import torch
from support.methods import EVERY, OPTIONS, name_of
from support.workers import make_model
from torch import nn

import gosgd
from gosgd.gossip.communication.membership.shm_directory import root


@pytest.fixture
def alone(monkeypatch):
    """Remove the environment variables that launchers set."""
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)


@EVERY
def test_single_worker_exchange_leaves_weights_unchanged(alone, method):
    model = make_model("batch_norm")
    before = copy.deepcopy(model.state_dict())
    exchange = gosgd.build(name_of(method), model, **OPTIONS[method])
    assert exchange.wrap(model) is model
    for _ in range(10):
        exchange.step()
    exchange.stats()
    assert exchange.steps == 10
    assert exchange.close() is True
    assert all(torch.equal(tensor, before[name]) for name, tensor in model.state_dict().items())
    assert not list(root().glob("*gosgd-*"))


def same(one, other) -> None:
    """Assert that two nested states with tensors are equal."""
    assert one.keys() == other.keys()
    for name in one:
        if isinstance(one[name], torch.Tensor):
            assert torch.equal(one[name], other[name]), name
        else:
            assert one[name] == other[name], name


@EVERY
def test_state_dict_round_trips(alone, method, tmp_path):
    exchange = gosgd.build(name_of(method), make_model("mlp"), seed=1, **OPTIONS[method])
    for _ in range(7):
        exchange.step()
    torch.save(exchange.state_dict(), tmp_path / "state.pt")
    other = gosgd.build(name_of(method), make_model("mlp"), seed=2, **OPTIONS[method])
    other.load_state_dict(torch.load(tmp_path / "state.pt", weights_only=True))
    other.start(exchange.steps)
    for _ in range(5):
        exchange.step()
        other.step()
        states = other.state_dict(), exchange.state_dict()
        if method == "p2p":  # its state includes wall-clock time, which differs
            assert all(state["link"].pop("time") > 0 for state in states)
        same(*states)
    exchange.close()
    other.close()


def test_downpour_state_dict_preserves_unpushed_updates(alone):
    exchange, other = (gosgd.build("downpour", make_model("mlp"), n_push=3, n_fetch=9) for _ in range(2))
    exchange.start()
    begin = exchange.central()
    exchange.flat.vector.add_(1)
    exchange.step()
    state = exchange.state_dict()
    assert torch.equal(state["center"], begin)
    other.flat.vector.copy_(exchange.flat.vector)
    other.load_state_dict(state)
    other.start(exchange.steps)
    for one in (exchange, other):
        for _ in range(2):
            one.flat.vector.add_(1)
            one.step()
        torch.testing.assert_close(one.central(), begin + 3)
        one.close()


@pytest.mark.parametrize(
    ("options", "is_from_0_12", "factor"), [({}, False, 0.25), ({}, True, 1), ({"server_lr": 0.5}, True, 0.5)]
)
def test_downpour_continues_with_the_server_lr_of_its_state_unless_it_is_given_one(
    alone, options, is_from_0_12, factor
):
    first = gosgd.build("downpour", make_model("mlp"), server_lr=0.25)
    first.start()
    state = first.state_dict()
    first.close()
    if is_from_0_12:
        del state["server_lr"], state["n_push"]
    resumed = gosgd.build("downpour", make_model("mlp"), n_push=1, **options)
    resumed.load_state_dict(state)
    resumed.start()
    resumed.flat.vector.add_(1)
    resumed.step()
    torch.testing.assert_close(resumed.central(), state["center"] + factor)
    resumed.close()


def test_state_dict_without_central_weights_restores_global_step(alone):
    """A worker on a remote host saves such a state when it cannot reach the parameter server."""
    exchange = gosgd.build("downpour", make_model("mlp"))
    exchange.load_state_dict({"job_step": 30})
    exchange.start(20)
    assert exchange.counter.job_step == 30
    exchange.close()


def test_checkpointed_central_weights_are_freed_after_start(alone):
    exchange = gosgd.build("downpour", make_model("mlp"))
    center = torch.zeros_like(exchange.flat.vector)
    kept = weakref.ref(center)
    exchange.load_state_dict({"center": center, "version": 0})
    del center
    exchange.start(1)
    assert kept() is None
    exchange.close()


@EVERY
def test_step_raises_after_model_dtype_is_changed(alone, method):
    model = make_model("mlp")
    exchange = gosgd.build(name_of(method), model, **OPTIONS[method])
    exchange.step()
    model.double()
    with pytest.raises(ValueError, match="was replaced after the exchange was built"):
        exchange.step()
    exchange.close()


@pytest.mark.parametrize(
    ("method", "options", "complaint"),
    [
        ("gosdg", {}, "unknown exchange method 'gosdg', expected one of .*; did you mean 'gosgd'?"),
        ("gosgd", {"rho": 65}, "rho: got 65, expected a number <= 64"),
        ("gosgd", {"rhoo": 0.1}, "rhoo: got an unknown key, .*did you mean 'rho'"),
        ("gosgd", {"peers": "star"}, "peers: got 'star'"),
        ("persyn", {"tau": 2, "rho": 0.5}, "expected exactly one of them"),
        ("none", {"rho": 0.1}, "rho: got an unknown key, expected one of trace"),
        ("easgd", {"alpha": 1.0}, "got alpha=1 for 1 workers, expected 0 < alpha < 1: .* would diverge; lower alpha"),
        ("easgd", {"mode": "async", "alpha": 1.5}, "got alpha=1.5 for 1 workers, .* would diverge"),
        ("easgd", {"alpha": 0.1, "beta": 0.9}, "got alpha=0.1 and beta=0.9, expected one of them"),
        ("easgd", {"tau": 0}, "tau: got 0"),
        ("easgd", {"mode": "often"}, "mode: got 'often'"),
        ("easgd", {"server": "thread"}, "server was removed"),
        ("downpour", {"n_push": 0}, "n_push: got 0"),
        ("nowhere:Method", {}, "cannot import 'nowhere'"),
    ],
)
def test_invalid_option_is_rejected_without_leaking_shared_memory(alone, method, options, complaint):
    with pytest.raises(ValueError, match=complaint):
        gosgd.build(method, make_model("mlp"), **options)
    assert not list(root().glob("*gosgd-*"))


def test_failed_build_does_not_leak_shared_memory(alone):
    with pytest.raises(ValueError, match="Flatten has no floating-point parameters"):
        gosgd.build("gosgd", nn.Flatten())
    assert not list(root().glob("*gosgd-*"))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 16, limits[1]))
    try:
        with pytest.raises(ValueError, match=r"shared memory: got .* expected 4,156,032 bytes"):
            gosgd.build("gosgd", nn.Linear(1000, 1039, bias=False))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert not list(root().glob("*gosgd-*"))


@pytest.mark.parametrize("method", ["none", "gosgd"])
def test_step_after_close_raises(alone, method):
    exchange = gosgd.build(method, make_model("mlp"))
    exchange.step()
    assert exchange.close()
    with pytest.raises(ValueError, match=r"step\(\) was called after close\(\)"):
        exchange.step()


@pytest.mark.parametrize(
    ("method", "state", "told"),
    [
        ("none", {"generator": 1}, r"\['generator'\] into NoExchange, which keeps no state"),
        ("gosgd", {}, r"GoSGD: 'generator' is missing from the keys \[\].*another method"),
        ("easgd", {}, r"EASGDSync: 'center' is missing from the keys \[\]"),
        ("downpour", {"generator": 1}, r"Downpour: 'center' is missing from the keys \['generator'\]"),
    ],
)
def test_state_dict_of_another_method_is_rejected(alone, method, state, told):
    exchange = gosgd.build(method, make_model("mlp"))
    with pytest.raises(ValueError, match=told):
        exchange.load_state_dict(state)
    exchange.close()


def test_server_exits_although_forked_dataloader_worker_holds_its_socket(alone):
    exchange = gosgd.build("downpour", make_model("mlp"))
    exchange.start()
    loader = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    loader.start()
    try:
        assert exchange.close() is True
    finally:
        loader.kill()
        loader.join()
