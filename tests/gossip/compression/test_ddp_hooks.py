"""`fully_sync` with `compress` in a user's own script, compared with plain DDP and the same hook of PyTorch."""

import copy
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.commands import Command, environment
from support.interpreters import torchrun
from support.remote_objects import RemoteError
from support.workers import Worker, batch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.utils import parameters_to_vector

import gosgd

HOOKS = {
    "bfloat16": {"name": "bfloat16"},
    "float16": {"name": "float16"},
    "rank_2": {"name": "powersgd", "rank": 2},
    "rank_4": {"name": "powersgd", "rank": 4, "start_step": 3},
    "16_bit_factors": {"name": "powersgd", "rank": 4, "dtype": "bfloat16"},
}


def two_buckets():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 520), nn.Tanh(), nn.Linear(520, 520), nn.Tanh(), nn.Linear(520, 3))


class Gated(nn.Module):
    """A model with a scalar parameter, and a weight matrix whose gradient is zero while `gate` is 0."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.gated, self.last = nn.Linear(6, 32), nn.Linear(32, 32), nn.Linear(32, 3)
        self.temperature, self.gate = nn.Parameter(torch.tensor(1.0)), 0.0

    def forward(self, inputs):
        hidden = self.first(inputs)
        return self.last(hidden + self.gate * self.gated(hidden)) * self.temperature


def train(model, rank, steps, after_step=lambda: None):
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for step in steps:
        inputs, labels = batch(rank, step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        if all(parameter.grad.isfinite().all() for parameter in model.parameters()):
            optimizer.step()
        after_step()
    return parameters_to_vector(model.parameters()).detach().numpy()


class Compressing(Worker):
    def train(self, steps):
        return train(self.wrapped, self.rank, steps, self.exchange.step)

    def wrap(self):
        self.exchange.wrap(self.model)

    def sent_bytes(self):
        return self.exchange.stats()["sent_bytes"]

    def plain_ddp(self, steps):
        """Train with unmodified DDP, and return the weights and the bytes that the hook passed to `all_reduce`."""
        options = self.exchange.options.compress
        if options["name"] == "powersgd":
            ddp = nn.parallel.DistributedDataParallel(two_buckets(), bucket_cap_mb=1000)
            state = powerSGD_hook.PowerSGDState(
                None, options["rank"], options.get("start_step", 2), batch_tensors_with_same_shape=True
            )
            hook = powerSGD_hook.powerSGD_hook
            hook = default_hooks.bf16_compress_wrapper(hook) if "dtype" in options else hook
        else:
            ddp, state = nn.parallel.DistributedDataParallel(two_buckets()), None
            hook = getattr(default_hooks, {"bfloat16": "bf16", "float16": "fp16"}[options["name"]] + "_compress_hook")
        # Wrapped in a lambda, because DDP rejects the bf16 hook by name on CPUs.
        ddp.register_comm_hook(state, lambda state, bucket: hook(state, bucket))
        with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as calls:
            weights = train(ddp, self.rank, steps)
        return weights, sum(call.args[0].nbytes for call in calls.call_args_list)

    def save(self, folder):
        torch.save((self.model.state_dict(), self.exchange.state_dict()), folder / f"{self.rank}.pt")

    def load(self, folder):
        weights, state = torch.load(folder / f"{self.rank}.pt", weights_only=True)
        self.model.load_state_dict(weights)
        self.exchange.load_state_dict(state)

    def set_gate(self, value):
        self.model.gate = value
        return copy.deepcopy(self.model.gated.weight).detach().numpy()


@pytest.fixture
def compressing(team):
    return lambda compress, workers=3, model=two_buckets, **arguments: team(
        "fully_sync", workers, {"compress": compress}, worker=Compressing, model=model, **arguments
    )


@pytest.mark.in_ci("bfloat16", "float16", "rank_2", "rank_4")
@pytest.mark.parametrize("hook", [pytest.param(hook, marks=[pytest.mark.slow] * (hook != "rank_4")) for hook in HOOKS])
def test_weights_and_bytes_are_those_of_plain_ddp_and_a_resume_is_bitwise(hook, compressing, tmp_path):
    job = compressing(HOOKS[hook])
    job.ask("train", range(4))
    job.ask("save", tmp_path)
    weights = job.ask("train", range(4, 8))
    plain_weights, reduced_bytes = job.ask("plain_ddp", range(8))[0]
    np.testing.assert_array_equal(weights, [plain_weights] * 3)
    assert job.ask("sent_bytes")[0] == pytest.approx(reduced_bytes * 2 * 2 / 3, abs=8)
    resumed = compressing(HOOKS[hook])
    resumed.ask("load", tmp_path)
    np.testing.assert_array_equal(resumed.ask("train", range(4, 8)), weights)


@pytest.mark.slow
def test_resumes_after_every_step_do_not_disturb_powersgd(compressing, tmp_path):
    """With a resume after every step, DDP never rebuilds its buckets, so the initial Q is drawn in another order."""
    for step in range(4):
        job = compressing("powersgd", 2)
        if step:
            job.ask("load", tmp_path)
        job.ask("train", [step])
        job.ask("save", tmp_path)
    resumed = compressing("powersgd", 2)
    resumed.ask("load", tmp_path)
    np.testing.assert_array_equal(resumed.ask("train", range(4, 7)), job.ask("train", range(4, 7)))


@pytest.mark.slow
@pytest.mark.in_ci("1")
@pytest.mark.parametrize("rank", [1, 4])
def test_powersgd_trains_on_after_zero_and_infinite_gradients(rank, compressing):
    job = compressing({"name": "powersgd", "rank": rank}, 2, Gated)
    for gate in (0.0, torch.inf, 0.0):
        job.ask("set_gate", gate)
        job.ask("train", range(4))
    before = job.ask("set_gate", 1.0)[0]
    assert np.isfinite(job.ask("train", range(3))).all()
    assert np.abs(job.ask("set_gate", 1.0)[0] - before).max() > 1e-3


@pytest.mark.slow
def test_the_state_of_an_attached_ddp_group_includes_all_its_ranks():
    options = ["--standalone", "--nproc-per-node=4", str(Path(__file__).parent / "replicated_powersgd.py")]
    with Command(Path.cwd(), options, environment() | {"OMP_NUM_THREADS": "1"}, torchrun) as job:
        _, error = job.communicate()
    assert job.returncode == 0, error[-3000:]


@pytest.mark.slow
def test_unsupported_models_and_a_missing_wrap_are_rejected(compressing):
    with pytest.raises(RemoteError, match="got float16 with a sparse embedding"):
        compressing("float16", 2, partial(nn.Embedding, 4, 4, sparse=True), wrap=False).ask("wrap")
    with pytest.raises(RemoteError, match=r"got powersgd with torch\.float16 weights"):
        compressing("powersgd", 2, partial(nn.Linear, 4, 4, dtype=torch.float16), wrap=False).ask("wrap")
    with pytest.raises(RemoteError, match=r"call `model = exchange\.wrap"):
        compressing("powersgd", 2, wrap=False).ask("train", [0])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"compress": "int8"}, "got 'int8', expected bfloat16, float16 or powersgd"),
        ({"compress": {"rank": 2}}, "expected bfloat16, float16 or powersgd"),
        ({"compress": {"name": "powersgd", "rank": 0}}, "exchange.compress.rank: got 0"),
        ({"compress": {"name": "powersgd", "start_step": 1}}, "exchange.compress.start_step: got 1"),
        ({"compress": {"name": "float16", "rank": 2}}, "rank"),
        ({"compress": "float16", "trace": "events"}, "cannot be replayed"),
    ],
)
def test_invalid_options_are_rejected(options, message):
    with pytest.raises(ValueError, match=message):
        gosgd.FullySync.Options.of(**options).check(2)
