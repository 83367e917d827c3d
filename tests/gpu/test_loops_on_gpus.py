"""Custom training loops with epochs, `eval_data` and CUDA graphs on GPUs."""

import json

import pytest
import torch
from support.commands import Command, environment
from support.gpus import gosgd_with_forks
from support.loop_jobs import summary, weights, write_jobs

pytestmark = pytest.mark.gpu(devices=2)


def train(folder, *words):
    folder.mkdir(exist_ok=True)
    write_jobs(folder)
    with Command(folder, ["train", "loop.yaml", *words, "run.dir=run"], environment(), gosgd_with_forks) as process:
        output = "".join(process.communicate())
    assert process.returncode == 0, output
    return folder / "run"


def test_epochs_and_eval_data_match_the_cpu(tmp_path):
    loop = "loop={name: 'script_loops:in_epochs', has_eval_data: true}"
    runs = [train(tmp_path / device, loop, "train.epochs=2", f"run.device={device}") for device in ("cuda", "cpu")]
    torch.testing.assert_close(*map(weights, runs))
    assert summary(runs[0])["loss"] == pytest.approx(summary(runs[1])["loss"], abs=1e-6)


@pytest.mark.gpu(devices=2, only="stand-in")
def test_a_graph_that_was_captured_before_attach_sees_the_exchanged_weights(tmp_path):
    run = train(tmp_path, "loop.name=script_loops:captured", "exchange={method: persyn, tau: 2}", "run.device=cuda")
    for rank in range(2):
        assert json.loads((run / f"records-{rank}").read_text())["weight"] == weights(run)["weight"].tolist()
