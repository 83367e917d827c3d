"""A custom loop matches the built-in trainer and plain PyTorch in weights, bytes sent and times."""

import contextlib
import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from support import loops
from support.commands import main
from support.loop_jobs import SIMULATED, assert_same_weights, column, summary, train, weights
from support.methods import OPTIONS, name_of
from torch import nn

import gosgd
from gosgd.regularizers import Regularizer

EXCHANGES = {row: {"method": name_of(row), **options} for row, options in OPTIONS.items()} | {
    "diloco": {"method": "diloco", "tau": 4, "blocks": 2, "overlap_steps": 1, "compress": "int4"},
    "matrix": {"method": "matrix", "schedule": "ring", "rule": "gosgd:GradientTracking"},
    "modulo": {"method": "gosgd", "rho": "auto", "compress": "modulo"},
    "personalized": {"method": "persyn", "tau": 3, "local": ["4.*"]},
    "balanced_sync": {"method": "balanced_sync"},
}
KINDS = {"gan": {"name": "loops:gan"}} | {
    kind: {"name": "loops:classifier", "kind": kind} for kind in ("sam", "accumulation", "scaler", "shade")
}


def exchange(row):
    return f"exchange={json.dumps(EXCHANGES[row])}"


def test_every_method_is_compared():
    assert {options["method"] for options in EXCHANGES.values()} == {*gosgd.METHODS.names()}


def assert_same_runs(*settings, loop=(), built_in=()):
    train("loop", *settings, *loop)
    train("built_in", *settings, *built_in, job="built_in.yaml")
    assert_same_weights("loop", "built_in")
    for key in ("steps_total", "simulated_seconds", "sent_bytes_per_worker", "loss", "consensus_error"):
        assert summary("loop").get(key, 0) == pytest.approx(summary("built_in").get(key, 0), rel=1e-6), key
    for file, key in (("metrics.jsonl", "test_loss"), ("workers/1/metrics.jsonl", "learning_rate")):
        assert column(f"loop/{file}", key) == pytest.approx(column(f"built_in/{file}", key), rel=1e-6)


@pytest.mark.in_ci("fully_sync")
@pytest.mark.parametrize("row", [pytest.param(row, marks=[pytest.mark.slow] * (row != "gosgd")) for row in EXCHANGES])
def test_a_loop_that_imitates_the_built_in_trainer_is_bitwise_identical(row):
    assert_same_runs(exchange(row), SIMULATED, "run.eval_every=5", "run.workers=3")
    losses = [column(f"{run}/workers/0/metrics.jsonl", "loss") for run in ("loop", "built_in")]
    assert losses[0] == pytest.approx(losses[1], rel=1e-6)


@pytest.mark.slow
@pytest.mark.in_ci("fully_sync")
@pytest.mark.parametrize("row", ["fully_sync", "gosgd"])
def test_micro_batches_give_the_weights_bytes_and_time_of_the_built_in_trainer(row):
    assert_same_runs(
        exchange(row), SIMULATED, "train={epochs: 4, steps: null, grad_accum_steps: 3}", "run.eval_every=2"
    )
    assert summary("loop")["steps"] == 4


@pytest.mark.slow
def test_a_loop_without_micro_batches_rejects_accumulation(capsys):
    assert main(["train", "loop.yaml", "loop.name=loops:gan", "train.grad_accum_steps=2", "run.workers=1"]) == 2
    assert "expected its backward pass in `for weight in worker.micro_batches():`" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("names", [["net", "ema"], ["net"]], ids="+".join)
def test_a_named_module_loads_from_the_final_model_and_from_checkpoints(names):
    train("run", f"loop={{name: 'loops:named', names: {names}}}", "run.workers=1")
    final = weights("run")
    for _ in ("final model", "checkpoints"):
        run = gosgd.open_run("run")
        net = run.load_model(model=nn.Linear(6, 3), name="net")
        assert torch.equal(net.weight, final["net.weight" if "ema" in names else "weight"])
        with pytest.raises(
            ValueError, match=f"got 'bias', expected one of the run's modules: {', '.join(names[::-1])}"
        ):
            run.load_model(model=net, name="bias")
        if "ema" in names:
            assert run.load_model(model=net, name="ema").bias.tolist() == [1, 1, 1]
            with pytest.raises(ValueError, match="pass it as name="):
                run.load_model(model=net)
        shutil.rmtree("run/final", ignore_errors=True)


@pytest.mark.slow
def test_a_partition_gives_the_shards_and_local_evaluations_of_the_built_in_trainer():
    partition = "partition={name: dirichlet, alpha: 1}"
    assert_same_runs(exchange("persyn"), loop=[f"loop.{partition}"], built_in=[f"data.{partition}"])
    assert summary("loop")["local_loss"] == pytest.approx(summary("built_in")["local_loss"], rel=1e-6)
    assert main(["train", "loop/config.resolved.yaml", "train.steps=20", "--workers", "3", "--resume", "auto"]) == 2


@pytest.mark.slow
@pytest.mark.in_ci("gosgd")
@pytest.mark.parametrize("row", ["gosgd", "fully_sync", "diloco"])
def test_workers_of_two_processes_equal_those_of_the_built_in_trainer(row):
    assert_same_runs(exchange(row), SIMULATED, "train.replicate=2", "run.eval_every=5")


class PlainWorker:
    """A reference worker: one of two threads that average either every gradient, or their weights every third step."""

    device = torch.device("cpu")
    no_sync = contextlib.nullcontext

    def __init__(self, rank, method, barrier, slots):
        self.rank, self.method, self.barrier, self.slots = rank, method, barrier, slots

    def run(self, loop, options):
        """Run the loop. The threads set up in turn, because tracing a model for a regularizer changes global state."""
        if self.rank == 1:
            self.barrier.wait()
        loop(self, **options)

    def mean(self, tensor):
        self.slots[self.rank] = tensor
        self.barrier.wait()
        mean = sum(self.slots) / 2
        self.barrier.wait()
        return mean

    def attach(self, modules, optimizer, schedulers=(), state=None):
        models = [module for module in modules if not isinstance(module, Regularizer)]
        self.model, self.schedulers = models[0] if len(models) == 1 else nn.ModuleList(models), schedulers
        for parameter in self.model.parameters() if self.method == "fully_sync" else ():
            parameter.register_hook(self.mean)
        if self.rank == 0:
            self.barrier.wait()
        self.barrier.wait()
        return modules

    def steps(self):
        for step in range(14):
            yield step
            for scheduler in self.schedulers:
                scheduler.step()
            for parameter in self.model.parameters() if step % 3 == 2 or step == 13 else ():
                parameter.data.copy_(self.mean(parameter.data))


def plain_weights(method, name, **options):
    barrier, slots = threading.Barrier(2, timeout=120), [None, None]
    workers = [PlainWorker(rank, method, barrier, slots) for rank in range(2)]
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda worker: worker.run(getattr(loops, name.partition(":")[2]), options), workers))
    return dict(workers[0].model.state_dict())


def stop_and_resume(*settings):
    train("resumed", *settings, "loop.stop_at=4")
    assert not Path("resumed/final/summary.json").exists()
    train("resumed", *settings, "--resume", "auto")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Detected call of")  # SAM steps only its base optimizer
@pytest.mark.in_ci("gan-fully_sync", "accumulation-fully_sync", "scaler-persyn", "shade-persyn")
@pytest.mark.parametrize("method", ["fully_sync", "persyn"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_loop_equals_plain_torch_and_resumes_bitwise(kind, method, capfd):
    settings = f"loop={json.dumps(KINDS[kind])}", exchange(method)
    train("whole", *settings)
    assert "warning" not in capfd.readouterr().err
    torch.testing.assert_close(weights("whole"), plain_weights(method, **KINDS[kind]), rtol=0, atol=1e-12)
    stop_and_resume(*settings)
    assert_same_weights("resumed", "whole")


@pytest.mark.slow
@pytest.mark.in_ci("1")
@pytest.mark.parametrize("processes", [1, 2])
def test_a_resume_continues_the_batches_and_dropout_and_skips_the_code_after_the_loop(processes, capfd):
    settings = exchange("persyn"), f"train.replicate={processes}"
    stop_and_resume(*settings)
    assert capfd.readouterr().out.count("worker 0 has finished") == 1
    train("whole", *settings)
    assert_same_weights("resumed", "whole")


@pytest.mark.slow
def test_regularizers_with_parameters_and_their_own_optimizer_resume_bitwise():
    loop = "loop={name: 'loops:classifier', kind: learned}"
    train("whole", loop)
    stop_and_resume(loop)
    assert_same_weights("resumed", "whole")
    loops.fixed_mlp(3).load_state_dict(weights("whole"))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "elements"), [("gan", 110 + 3 * 65), ("sam", 2 * 83), ("accumulation", 83)])
@pytest.mark.in_ci("sam-166", "accumulation-83")
def test_bytes_and_simulated_time_count_each_all_reduce(kind, elements):
    train("run", f"loop={json.dumps(KINDS[kind])}", "simulate={step_time: 0.000001, bandwidth: 8kbit/s, latency: 0}")
    assert summary("run")["sent_bytes_per_worker"] == 14 * 8 * elements
    assert summary("run")["simulated_seconds"] == pytest.approx(14 * 8 * elements / 1000, rel=1e-4)
    assert summary("run")["samples_per_second"] is None


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.in_ci("sam-diloco*")
@pytest.mark.parametrize("method", ["diloco, tau: 3, evaluate: global", "gosgd, rho: 1"])
@pytest.mark.parametrize("kind", ["gan", "sam"])
def test_several_updates_in_a_step_are_not_taken_for_loaded_weights(kind, method, capfd):
    train("run", f"loop={json.dumps(KINDS[kind])}", f"exchange={{method: {method}}}", "run.eval_every=5")
    assert "undo or amplify" not in capfd.readouterr().err
