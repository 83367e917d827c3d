"""The consensus error logged during training measures the distance between the workers' weights."""

import json

import numpy as np
import pytest
from support.run_files import lines
from support.train_workers import train

from gosgd.launch.supervisor.progress import format_summary
from gosgd.trainers.checkpoints.file_format import read

CONFIG = """
name: small
data: {name: digits}
model: {name: mlp, hidden: [8]}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: none}
train: {steps: 5}
run: {eval_every: 5, tensorboard: false}
"""


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    path = tmp_path_factory.mktemp("error") / "small.yaml"
    path.write_text(CONFIG)
    return path


@pytest.fixture(scope="module")
def error_of_five_local_steps(source):
    train(source, source.parent / "apart", 2)
    files = sorted((source.parent / "apart").glob("checkpoints/worker-*/step-*"))
    weights = np.array([read(file)[1]["vector"].numpy() for file in files], np.float64)
    return ((weights - weights.mean(0)) ** 2).sum()


def mixing(step, workers):
    return [[0.75, 0.25], [0.25, 0.75]] if step % 5 == 4 else None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exchange", "remaining"),
    [
        ("method: persyn, tau: 5", 0.0),
        ("method: easgd, tau: 5, alpha: 0.25", 0.75**2),
        (f"method: matrix, schedule: '{__name__}:mixing'", 0.5**2),
    ],
)
@pytest.mark.in_ci("method: persyn, tau: 5-0.0", "method: matrix*")
def test_consensus_error_is_measured_before_weight_exchange(
    source, tmp_path, error_of_five_local_steps, exchange, remaining
):
    train(source, tmp_path / "run", 2, f"exchange={{{exchange}}}", "train.steps=10")
    first, last = lines(tmp_path / "run" / "metrics.jsonl")
    assert first["consensus_error"] == pytest.approx(error_of_five_local_steps, rel=1e-4)
    for line in (first, last):
        assert line["consensus_error_after_exchange"] == pytest.approx(remaining * line["consensus_error"], rel=1e-4)
    summary = json.loads((tmp_path / "run" / "final" / "summary.json").read_text())
    assert summary["consensus_error"] == last["consensus_error"] > 0
    shown = format_summary(summary, tmp_path / "run")
    assert f"after the exchange  {last['consensus_error_after_exchange']:.3e}" in shown


@pytest.mark.slow
def test_gossip_metrics_have_message_distance(source, tmp_path):
    train(source, tmp_path / "run", 1, "exchange={method: gosgd}")
    (line,) = lines(tmp_path / "run" / "workers" / "0" / "metrics.jsonl")
    assert line["exchange"]["message_distance"] is None
