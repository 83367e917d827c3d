"""Update rules, local layers and stateful schedules in jobs of the trainer."""

import time

import networkx as nx
import pytest
import torch
from safetensors.torch import load_file
from support.commands import Command, environment
from support.interpreters import torchrun

import gosgd
from gosgd.launch.cli.main import main

CODE = """
import glob, itertools, os, signal, time
import numpy as np
import torch
from torch import nn
import gosgd

class Net(nn.Module):
    '''`passes` counts rank + 1 for each step. With `dies`, worker 1 is killed once, after a checkpoint.'''

    def __init__(self, dies=False):
        super().__init__()
        self.body, self.head, self.dies = nn.Linear(64, 8), nn.Linear(8, 10), dies
        self.head.register_buffer("passes", torch.zeros(()))

    def forward(self, x):
        if self.training and "RANK" in os.environ:
            rank = int(os.environ["RANK"])
            if self.dies and rank == 1 and os.path.exists("died") and not os.path.exists("restored"):
                with open("restored", "w") as file:
                    print(int(self.head.passes), file=file)
            if self.dies and rank == 1 and self.head.passes == 2 * 7 and not os.path.exists("died"):
                wait_for("run/checkpoints/worker-1/step-*.safetensors")
                open("died", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
            self.head.passes += rank + 1
        return self.head(self.body(x.flatten(1)).relu())

def wait_for(pattern):
    while not glob.glob(pattern):
        time.sleep(0.01)

class OnlyOneMixes(gosgd.UpdateRule):
    def gradient(self, gradient, weights, state, mix):
        return mix(gradient) if self.rank == 1 else gradient

calls = itertools.count()

def counting(step, workers):
    assert next(calls) == step
    return np.full((workers, workers), 1 / workers)
"""
JOB = """
name: personal
data: {name: digits}
model: {name: "personal:Net"}
optimizer: {name: sgd, lr: 0.05}
exchange: {method: matrix, schedule: ring, tau: 3, local: ["head.*"]}
train: {steps: 12}
run: {workers: 2, dir: run, tensorboard: false}
"""


@pytest.fixture(autouse=True)
def files(job):
    (job / "personal.py").write_text(CODE)
    (job / "job.yaml").write_text(JOB)


def weights_of(run):
    names = ("model", "local/worker-0", "local/worker-1")
    return [load_file(f"{run}/final/{name}.safetensors") for name in names]


@pytest.mark.slow
def test_update_rule_and_local_layers_are_bitwise_identical_after_kill_and_resume(capfd):
    train = ["train", "job.yaml", "exchange.rule=gosgd:Scaffold", "exchange.rule.global_lr=1.1"]
    train += ["train.precision=fp16", "train.clip=0.5", "simulate.step_time=0.1"]
    assert main([*train, "run.dir=whole"]) == 0
    assert "consensus model with the local layers of worker 0" in capfd.readouterr().out
    assert main([*train, "model.dies=true", "run.checkpoint_every=2", "train.steps=10"]) == 0
    assert main([*train, "train.steps=12", "--resume", "auto"]) == 0
    consensus, first, second = weights_of("run")
    torch.testing.assert_close([consensus, first, second], weights_of("whole"), rtol=0, atol=0)
    assert [one["head.passes"] for one in (consensus, first, second)] == [12, 12, 24]
    assert main(["replay", "run"]) == 2

    run = gosgd.open_run("run")
    torch.testing.assert_close(dict(run.load_model(worker=1).state_dict()), consensus | second, rtol=0, atol=0)
    assert run.evaluate(worker=0)["loss"] == pytest.approx(run.summary["loss"])
    assert run.evaluate(worker=1)["loss"] != pytest.approx(run.summary["loss"])
    with pytest.raises(ValueError, match=r"got worker 2, expected one of \[0, 1\]"):
        run.load_model(worker=2)


@pytest.mark.slow
def test_a_restarted_gossip_worker_takes_its_local_layers_from_its_own_checkpoint(job):
    gossip = ["exchange={method: gosgd, rho: 0.5, local: [head.*]}", "train.stop=each", "train.steps=1000000"]
    words = ["train", "job.yaml", *gossip, "model.dies=true", "run.checkpoint_every=1"]
    with Command(job, words, environment()) as command:
        while command.poll() is None and not ((job / "restored").exists() and (job / "restored").read_text()):
            time.sleep(0.05)
        command.terminate()
        command.wait()
    assert int((job / "restored").read_text()) in range(2, 15, 2)
    consensus, first, second = weights_of("run")
    assert torch.equal(consensus["head.weight"], first["head.weight"])
    assert not torch.equal(first["head.weight"], second["head.weight"])


@pytest.mark.slow
def test_job_fails_if_update_rule_makes_different_averaging_calls_across_workers(capfd):
    assert main(["train", "job.yaml", "exchange.rule=personal:OnlyOneMixes", "run.eval_every=1"]) == 2
    assert "expected the same calls of mix" in capfd.readouterr().err


@pytest.mark.nightly
def test_train_accepts_non_importable_update_rule_and_topology(job, monkeypatch):
    monkeypatch.syspath_prepend(job)  # as if run from a script there, because `load_model` imports the model's class

    class Constant(gosgd.UpdateRule):
        def exchange(self, weights, state, mix):
            return mix(torch.full_like(weights, self.rank))

    run = gosgd.train("job.yaml", overrides={"exchange.rule": Constant, "exchange.schedule": nx.path_graph(2)})
    assert run.load_model().body.bias.tolist() == [0.5] * 8


@pytest.mark.slow
def test_config_validation_does_not_call_stateful_schedule_under_torchrun(job):
    words = ["-m", "gosgd", "train", "job.yaml", "exchange.schedule=personal:counting"]
    with Command(job, ["--standalone", "--nproc-per-node", "2", *words], environment(), torchrun) as command:
        assert command.wait(300) == 0, command.output(1)


def test_unmatched_local_layer_pattern_is_rejected_before_training(job, capsys):
    assert main(["train", "job.yaml", "exchange.local=[classifier.*]"]) == 2
    assert "expected patterns such as head.*, body.*" in capsys.readouterr().err
    assert not (job / "run").exists()


@pytest.mark.slow
def test_warm_start_loads_each_workers_local_layers(capfd):
    assert main(["train", "job.yaml", "run.dir=first", "data.partition.name=iid"]) == 0
    warm = ["job.yaml", "train.init_from=first", "data.partition.name=iid"]
    assert main(["train", *warm, "train.freeze=[head]", "exchange.trace=events"]) == 0
    assert "warning" not in capfd.readouterr().err
    for before, after in zip(weights_of("first"), weights_of("run"), strict=True):
        assert torch.equal(before["head.weight"], after["head.weight"])
    assert main(["replay", "run"]) == 0
    for override, warning in [
        ("run.workers=3", "no personalized layers of worker 2"),
        ("exchange.local=[head.bias]", "head.passes, head.weight were personalized"),
        ("seed=1", "other data shards"),
    ]:
        assert main(["validate", *warm, override]) == 0
        assert warning in capfd.readouterr().err
