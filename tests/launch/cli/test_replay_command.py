"""`gosgd replay`: the replayed trace gives the final weights of the run."""

import json
import math

import pytest
from support.commands import main
from support.launching import CONFIG, in_step

from gosgd.trainers.run_files.run_directory import RunDirectory


def train(job, trace, *changes):
    changes = ("train.steps=30", "run.eval_every=10", *changes)
    assert main(["train", "small.yaml", f"exchange.trace={trace}", f"run.dir={job}/{trace}", *changes]) == 0
    return f"{job}/{trace}"


SHAKY = """
import random
import numpy
from torch import nn

class Net(nn.Module):
    def __init__(self, classes):
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Dropout(0.3), nn.LazyLinear(classes))

    def forward(self, x):
        return self.layers(x) * (1 + random.random() + numpy.random.random() if self.training else 2)
"""


@pytest.mark.slow
def test_replaying_event_trace_reproduces_final_weights_exactly(job, capsys):
    (job / "shaky.py").write_text(SHAKY)
    where = train(job, "events", "model={name: 'shaky:Net'}", "optimizer.schedule={name: cosine, warmup: 5}")
    capsys.readouterr()
    assert main(["replay", where]) == 0
    assert "largest relative deviation 0.0e+00, tolerance 1e-05" in capsys.readouterr().out
    RunDirectory(where).update_env_file(devices=["NVIDIA H200"])
    assert main(["replay", where]) == 2
    assert "an event trace of a run on GPUs cannot be replayed" in capsys.readouterr().err


def test_replaying_update_trace_reproduces_weights_and_detects_tampering(job, capsys):
    where = train(job, "updates", in_step(25))
    capsys.readouterr()
    assert main(["replay", where, "--json"]) == 0
    figures = json.loads(capsys.readouterr().out)
    assert [one["member"] for one in sorted(figures["workers"], key=lambda one: one["member"])] == ["0.0", "1.0"]
    assert figures["largest_relative"] <= 1e-5
    assert 60 <= figures["moves"]["update"] <= 61  # a step in progress at the end of the job still completes
    assert figures["moves"]["push"] == figures["moves"]["merge"] > 5
    for wrong, said in ((0.8, "the run did not do what its trace says"), (math.nan, "the weights contain NaN")):
        for path in (job / "updates" / "trace").glob("*.jsonl"):
            lines = [json.loads(line) for line in path.read_text().splitlines()]
            for line in lines:
                if line["do"] == "merge":
                    line["weight"] *= wrong
            path.write_text("".join(json.dumps(line) + "\n" for line in lines))
        assert main(["replay", where]) == 1
        assert said in capsys.readouterr().err


@pytest.mark.slow
def test_fully_sync_event_trace_is_replayable_only_with_plain_sgd(job, capsys):
    where = train(job, "events", "exchange={method: fully_sync, trace: events}")
    assert main(["replay", where, "--json"]) == 0
    capsys.readouterr()
    resolved = job / "events" / "config.resolved.yaml"
    resolved.write_text(resolved.read_text().replace("clip: null", "clip: 1.0"))
    assert main(["replay", where]) == 2
    assert "with exchange.trace: updates" in capsys.readouterr().err


def test_replay_rejects_missing_run_or_missing_traces(job, capsys):
    assert main(["replay", "nowhere"]) == 2
    assert "got nowhere without config.resolved.yaml, expected a run directory" in capsys.readouterr().err
    (job / "plain").mkdir()
    (job / "small.yaml").rename(job / "plain" / "config.resolved.yaml")
    assert main(["replay", "plain"]) == 2
    assert "without traces" in capsys.readouterr().err


@pytest.mark.parametrize("method", ["balanced_sync", "async_diloco"])
def test_replay_reports_that_method_does_not_support_tracing(job, capsys, method):
    (job / "plain").mkdir()
    (job / "plain/config.resolved.yaml").write_text(CONFIG.replace("gosgd, rho: 0.5", method))
    assert main(["replay", "plain"]) == 2
    assert f"a run of {method} cannot be replayed" in capsys.readouterr().err
