"""`gosgd.attach` around an ordinary training loop: alone, under torchrun, and with an exception in one worker."""

import re
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from support.commands import ROOT, Command, environment
from support.interpreters import python, torchrun
from support.ports import free_port
from support.workers import make_model
from torch import nn

import gosgd
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, remove_stale, root
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.hooks import after_each_step
from gosgd.gossip.runtime.lifecycle.skipped_steps import SkippedStepWarning
from gosgd.utils.checks import FailedCheckError

SCRIPT = """
import os, sys, time
import torch
from torch import nn
import gosgd

failing, at = map(int, sys.argv[1:])
model = nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with gosgd.attach(model, optimizer, rho=0.5) as exchange:
    for step in range(200):
        if (exchange.job.rank, step) == (failing, at):
            raise ZeroDivisionError("of the user's own")
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        time.sleep(0.002)
print("consensus on", exchange.job.rank, exchange.steps) if exchange.holds_consensus else None
"""


@pytest.fixture
def script(tmp_path, monkeypatch) -> Path:
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    path = tmp_path / "loop.py"
    path.write_text(SCRIPT)
    return path


@pytest.mark.slow
@pytest.mark.parametrize("at", [0, 60])
@pytest.mark.in_ci("60")
def test_peer_finishes_training_after_one_worker_raises(script, at):
    with free_port() as port, ExitStack() as stack:
        where = environment() | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        started = [Command(Path.cwd(), [str(script), "1", str(at)], where | {"RANK": rank}, python) for rank in "01"]
        workers = [stack.enter_context(worker) for worker in started]
        told = [worker.communicate() for worker in workers]
    assert [worker.returncode for worker in workers] == [0, 1], told
    assert "ZeroDivisionError: of the user's own" in told[1][1]
    assert told[0][0] == "consensus on 0 200\n"
    assert not list(root().glob("*gosgd-*"))


@pytest.mark.slow
def test_torchrun_job_yields_one_final_model_and_exits_1_if_a_worker_raises(script):
    options = ["--standalone", "--nproc-per-node=2", str(script)]
    with (
        Command(Path.cwd(), [*options, "9", "0"], environment(), torchrun) as good,
        Command(Path.cwd(), [*options, "1", "60"], environment(), torchrun) as bad,
    ):
        out, error = good.communicate()
        assert good.returncode == 0, error
        assert out.count("consensus on") == 1
        _, error = bad.communicate()
        assert bad.returncode == 1
    assert "ZeroDivisionError: of the user's own" in error
    remove_stale()  # torchrun may have killed the other worker


@pytest.fixture
def alone(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)


def step(model: nn.Module, optimizer: torch.optim.Optimizer, scaler: torch.amp.GradScaler | None = None) -> None:
    optimizer.zero_grad()
    loss = model(torch.randn(8, 6)).square().sum()
    if scaler is None:
        loss.backward()
        optimizer.step()
    else:
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()


@pytest.mark.parametrize("method", ["gosgd", "async_diloco", "p2p", "persyn", "downpour"])
def test_optimizer_hook_is_active_only_inside_context_manager(alone, method):
    model = make_model("mlp")
    optimizer = torch.optim.Adam(model.parameters())
    options = {"tau": 2} if method == "persyn" else {}
    with gosgd.attach(model, optimizer, method=method, **options) as exchange:
        assert not exchange.holds_consensus
        for _ in range(5):
            step(model, optimizer)
    assert exchange.holds_consensus
    step(model, optimizer)
    assert exchange.steps == 5
    assert not list(root().glob("*gosgd-*"))


def test_explicit_close_without_context_manager_yields_final_model_and_frees_shared_memory(alone):
    model = make_model("mlp")
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    exchange = gosgd.attach(model, optimizer)
    step(model, optimizer)
    assert exchange.steps == 1 and exchange.close() and exchange.holds_consensus
    assert not list(root().glob("*gosgd-*"))


def test_optimizer_steps_through_grad_scaler_trigger_exchange_steps(alone):
    model = make_model("mlp")
    optimizer, scaler = torch.optim.SGD(model.parameters(), 0.01), torch.amp.GradScaler("cpu", init_scale=4.0)
    with gosgd.attach(model, optimizer) as exchange:
        for _ in range(3):
            step(model, optimizer, scaler)
    assert exchange.steps == 3


def test_multiple_optimizers_trigger_one_exchange_step_per_iteration(alone):
    models = [make_model("mlp"), make_model("batch_norm")]
    optimizers = [torch.optim.SGD(model.parameters(), 0.01) for model in models]
    with gosgd.attach(models, optimizers) as exchange:
        for _ in range(3):
            for model, optimizer in zip(models, optimizers, strict=True):
                step(model, optimizer)
    assert exchange.steps == 3


@pytest.mark.parametrize("method", ["gosgd", "async_diloco", "p2p", "persyn", "downpour", "easgd"])
@pytest.mark.parametrize("steps", [0, 2])
def test_exception_propagates_and_removes_hook_and_shared_memory(alone, method, steps):
    model = make_model("mlp")
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options = {"persyn": {"tau": 2}, "easgd": {"mode": "async"}}.get(method, {})
    began = time.monotonic()
    with pytest.raises(ZeroDivisionError), gosgd.attach(model, optimizer, method=method, **options) as exchange:
        for _ in range(steps):
            step(model, optimizer)
        raise ZeroDivisionError
    assert time.monotonic() - began < 20
    assert not exchange.holds_consensus
    step(model, optimizer)
    assert exchange.steps == steps
    assert not list(root().glob("*gosgd-*"))


def test_non_optimizer_argument_is_rejected(alone):
    with (
        pytest.raises(ValueError, match="got float as optimizer, expected a torch"),
        gosgd.attach(nn.Linear(1, 1), 0.1),
    ):
        pass


def test_unrelated_optimizer_and_data_parallel_model_are_rejected():
    model, other = nn.Linear(4, 2), nn.Linear(4, 2)
    with pytest.raises(ValueError, match="optimizer does not update this model's parameters"):
        gosgd.attach(model, torch.optim.SGD(other.parameters(), 0.1))
    wrapped = nn.DataParallel(model)
    with pytest.raises(ValueError, match="got a model wrapped in DataParallel, expected the model itself"):
        gosgd.attach(wrapped, torch.optim.SGD(model.parameters(), 0.1))
    assert not list(root().glob("gosgd-*"))


@pytest.mark.slow
def test_model_compiled_after_attach_still_triggers_exchange_steps(alone):
    model = make_model("mlp")
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with gosgd.attach(model, optimizer) as exchange:
        compiled = torch.compile(model, backend="eager", fullgraph=True)
        for _ in range(3):
            step(compiled, optimizer)
    assert exchange.steps == 3 and exchange.holds_consensus


TWO_EXCHANGES = """
import torch
from torch import nn
import gosgd

models = nn.Linear(4, 2), nn.Linear(3, 1)
optimizers = [torch.optim.SGD(model.parameters(), 0.1) for model in models]
first, second = (gosgd.attach(*pair, method="persyn", tau=1) for pair in zip(models, optimizers))
for exchange in (first, second):
    exchange.start()
first.close()
with torch.no_grad():
    models[1].weight.fill_(second.job.rank)
second.step()
print(float(models[1].weight[0, 0]))
second.close()
print("group left", not torch.distributed.is_initialized())
"""


def test_closing_one_of_two_exchanges_keeps_process_group_alive(script):
    script.write_text(TWO_EXCHANGES)
    options = ["--standalone", "--nproc-per-node=2", str(script)]
    with Command(Path.cwd(), options, environment(), torchrun) as job:
        out, error = job.communicate()
    assert job.returncode == 0, error
    printed = re.findall(r"\d\.\d+|group left \w+", out)  # in torch 2.10, gloo also prints to stdout
    assert sorted(printed) == ["0.5", "0.5", "group left True", "group left True"]


def test_accelerate_wrapped_optimizer_triggers_exchange_steps(alone):
    accelerate = pytest.importorskip("accelerate")
    model = make_model("mlp")
    prepared = accelerate.Accelerator(cpu=True).prepare_optimizer(torch.optim.SGD(model.parameters(), 0.01))
    with gosgd.attach(model, prepared) as exchange:
        for _ in range(3):
            step(model, prepared)
    assert exchange.steps == 3


@pytest.fixture
def first_of_two():
    """A job whose second worker has been given up, so that an asynchronous method trains on."""
    directory = ShmDirectory.create(2, 2)
    directory.abandon_rank(1)
    yield Job(0, 2, 0, directory, supervised=True)
    directory.remove()


def train_with_head(job, trained, **options):
    """Train for three steps, with a head outside the attached model and a first layer that is unfrozen late."""
    model, head = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3)), nn.Linear(3, 3)
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD([*model.parameters(), *head.parameters()], 0.01)
    with gosgd.attach(model, optimizer, job=job, **options):
        model[0].requires_grad_(trained == "unfrozen")
        for _ in range(3):
            outputs = model(torch.randn(4, 3))
            (head(outputs) if trained == "head" else outputs).square().sum().backward()
            optimizer.step()
        model.requires_grad_(True)


@pytest.mark.parametrize(
    ("trained", "problem"), [("head", "outside the exchanged modules"), ("unfrozen", "'0.weight' was frozen")]
)
def test_a_trained_parameter_that_is_not_exchanged_stops_the_job(first_of_two, trained, problem):
    with pytest.raises(FailedCheckError, match=f"(?s){problem}.*unexchanged_tensors"):
        train_with_head(first_of_two, trained, method="async_diloco")


@pytest.mark.parametrize(
    ("trained", "options"),
    [
        ("model", {"method": "async_diloco"}),
        ("head", {"method": "async_diloco", "allow": ["unexchanged_tensors"]}),
        ("head", {"method": "none"}),
        ("head", {"method": "gosgd"}),
        ("head", {"method": "gosgd", "adopt": False}),
        ("unfrozen", {"method": "async_diloco", "local": ["0.*"]}),
    ],
)
def test_parameters_that_are_untrained_adopted_or_meant_to_be_local_do_not(first_of_two, trained, options):
    train_with_head(first_of_two, trained, **options)
    assert JobView.open(first_of_two.directory).total_steps() == 3


SILENT = """
import logging
import torch
from torch import nn
import gosgd

logging.basicConfig()
model = nn.Linear(4, 2)
with gosgd.attach(model, torch.optim.SGD(model.parameters(), 0.1)):
    other = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        model(torch.randn(8, 4)).square().sum().backward()
        other.step()
"""


def test_stops_if_the_model_is_trained_by_another_optimizer(script):
    script.write_text(SILENT)
    with Command(Path.cwd(), ["--standalone", "--nproc-per-node=2", str(script)], environment(), torchrun) as job:
        _, error = job.communicate()
    assert job.returncode != 0
    assert "FailedCheckError: the model has been updated, but the exchange has taken no step" in error, error


def test_resuming_completed_run_does_not_warn_about_zero_steps(caplog):
    directory = ShmDirectory.create(2, 2)
    directory.abandon_rank(1)
    exchange = gosgd.build("gosgd", make_model("mlp"), job=Job(0, 2, 0, directory, supervised=False))
    exchange.start(20)
    assert exchange.close()
    assert "has taken no step" not in caplog.text


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("overflow", [None, 0, 1, 2])
def test_a_step_that_grad_scaler_skips_is_noticed(overflow, fused, caplog):
    weight = nn.Parameter(torch.ones(1))
    optimizer, scaler = torch.optim.SGD([weight], 0.1, fused=fused), torch.amp.GradScaler("cpu", growth_interval=2)
    after_each_step(optimizer, SkippedStepWarning(optimizer, rank=0).after_step)
    for iteration in range(6):
        optimizer.zero_grad()
        scaler.scale(weight.sum() * (1e38 if iteration == overflow else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert caplog.text.count("GradScaler has skipped") == (overflow is not None and not fused)
