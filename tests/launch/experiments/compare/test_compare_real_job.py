"""`gosgd compare --shrink`: the trials are small, their times are the real model's, and the real job is launched."""

import csv
import json
import sys
from pathlib import Path

import numpy as np
import pytest
import yaml
from support.commands import main as forked
from support.optional_software import need_package

from gosgd.configs.loader import load
from gosgd.launch.cli.main import main
from gosgd.launch.experiments.compare.real_model import build_real_model
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.config import RunConfig

LOOP = """
import torch

def main(worker, width=40_000, lr=0.003, held_out="test", runs_model=False):
    inputs = torch.randn(512, 8, generator=torch.Generator().manual_seed(0))
    assert inputs.abs().max().item() > 1, "the data is real"
    targets = (inputs * inputs.roll(1, 1)).tanh()
    data = torch.utils.data.TensorDataset(inputs[128:], targets[128:])
    batches = worker.batches(data, batch_size=8, per_process=True)
    sizes = [(8, width), (width, width), (width, 8)]
    model = torch.nn.Sequential(*(part for size in sizes for part in (torch.nn.GELU(), torch.nn.Linear(*size))))
    model = model[1:].to(worker.device)
    if runs_model:
        model(inputs).sum().item()
    optimizer = torch.optim.AdamW(model.parameters(), lr)
    loss = lambda model, x, y: (model(x) - y).square().mean()
    model = worker.attach(model, optimizer, evaluate=lambda one: {"loss": loss(one, inputs[:128], targets[:128])})
    for _ in worker.steps():
        optimizer.zero_grad()
        loss(model, *next(batches)).backward()
        optimizer.step()
"""
PRETRAINED = """
import torch, transformers

def main(worker, width, lr):
    worker.batches(torch.zeros(100, 8), batch_size=4)
    model = transformers.AutoModelForCausalLM.from_pretrained("pretrained").to(worker.device)
    model.transformer.wpe.requires_grad_(False)
    worker.attach(model, torch.optim.AdamW(model.parameters(), lr))
"""
LOOP_JOB = """
name: job
loop: {name: "wide:main", width: 40000, lr: 0.003}
train: {epochs: 500}
run: {eval_every: 700, tensorboard: false}
"""
GPT_JOB = """
name: job
data: {name: text, path: text.txt, context: 64, batch_size: 16}
model: {name: gpt, layers: 6, heads: 2, width: 256}
optimizer: {name: adamw, lr: 0.001, schedule: {name: cosine, warmup: 2000}}
exchange: {method: fully_sync}
train: {steps: 10000}
run: {workers: 4, eval_every: 500, tensorboard: false}
"""
TABLE_JOB = """
name: job
data: {name: table, path: train.csv, test_path: test.csv, target: label, batch_size: 16}
model: {name: mlp, hidden: [8]}
optimizer: {name: sgd, lr: 0.1}
train: {steps: 40, orthogonalize: false}
run: {tensorboard: false}
simulate: {model_size: 500MB}
"""
SMALL_GPT = "model.layers=1 model.width=16 data.context=8 data.batch_size=4 optimizer.lr=0.02 train.steps=30".split()  # noqa: SIM905


@pytest.fixture(autouse=True)
def files(job):
    Path("wide.py").write_text(LOOP)
    Path("loop.yaml").write_text(LOOP_JOB)
    Path("gpt.yaml").write_text(GPT_JOB)
    Path("text.txt").write_text(" ".join(f"{number} squared is {number**2}." for number in range(600)))
    yield
    sys.modules.pop("wide", None)


def compare(*words):
    assert forked(["compare", *words, "--step-time=1s"]) == 0
    return json.loads(Path("runs/job/verdict.json").read_text()), yaml.safe_load(Path("runs/job/best.yaml").read_text())


@pytest.mark.slow
def test_a_loop_is_timed_as_its_real_model_which_is_never_allocated_and_is_launched_in_full(capfd):
    shrink = "--shrink", "loop.width=32", "train.steps=60", "loop.lr=0.01"
    tune = "--tune", "loop.lr=0.01,0.02"
    verdict, best = compare("loop.yaml", "--hosts=2", "--bandwidth=100Gbit/s", "--methods=DDP", *tune, *shrink)
    real_bytes = 4 * (40_000 * (40_000 + 8 + 8 + 2) + 8)
    (row,) = verdict["rows"]
    assert row["simulated_seconds"] / row["steps"] == pytest.approx(1, rel=0.01), "the backward pass hides 0.51 s"
    assert row["bytes_sent"] == pytest.approx(row["steps"] * real_bytes, rel=0.01)
    assert "2 workers, 6.4 GB, 100 Gbit/s" in verdict["text"][0]
    assert f"compared with loop.lr={row['tuned']['loop.lr']}. The real job keeps its own" in verdict["text"][-2]

    expected = yaml.safe_load(LOOP_JOB) | {"exchange": {"method": "fully_sync"}}
    expected["run"] |= {"workers": 2, "nodes": 2, "dir": "runs/job-best"}
    expected["train"] |= {"orthogonalize": True} if verdict["orthogonalize"] else {}
    assert best == expected
    assert forked(verdict["text"][-1].removeprefix("To train it: gosgd ").split()) == 0
    script = Path("runs/job-best/slurm.sh").read_text()
    assert "--nodes=2\n" in script and "--gpus-per-node=1\n" in script


@pytest.mark.slow
def test_a_model_that_cannot_be_built_needs_its_size(capfd):
    words = "loop.yaml", "loop.runs_model=true", "--hosts=2", "--bandwidth=1Gbit/s", "--methods=one gpu"
    shrink = "--shrink", "loop.width=32", "train={steps: 100, orthogonalize: false}", "loop.lr=0.01"
    assert forked(["compare", *words, "--step-time=1s", *shrink[:2]]) == 2
    assert "add --model-size" in capfd.readouterr().err and not Path("runs").exists()
    verdict, best = compare(*words, "--model-size=6GB", *shrink[:2], "train.steps=100", shrink[3])
    assert "is timed as 6 GB" in " ".join(verdict["text"]) and verdict["text"][-1].startswith("To train it")
    assert (best["loop"]["width"], best["run"]["workers"], best["run"]["nodes"]) == (40_000, 1, 1)


@pytest.mark.slow
def test_a_loop_that_loads_a_pretrained_model_is_timed_by_its_tied_and_trainable_weights():
    need_package("transformers")
    import transformers

    config = transformers.GPT2Config(n_embd=64, n_layer=3, n_head=2, vocab_size=500, n_positions=32)
    model = transformers.GPT2LMHeadModel(config)
    model.save_pretrained("pretrained")
    Path("wide.py").write_text(PRETRAINED)
    with ForkServer() as fork_server:
        real = build_real_model(load("loop.yaml", ["exchange={method: none}"], RunConfig).config, fork_server)
    assert real.nbytes == 4 * (model.num_parameters() - 32 * 64)
    assert (real.shapes["500x64"], real.shapes["64x256"], real.steps) == (1, 3, 500 * 100 // 4)


@pytest.mark.slow
def test_the_rank_and_the_start_of_powersgd_are_those_of_the_real_model_and_all_rows_share_the_optimizer():
    cluster = "--hosts=2", "--bandwidth=100Mbit/s", "--methods=DDP PowerSGD after warm-up"
    verdict, best = compare("gpt.yaml", *cluster, "--shrink", *SMALL_GPT)
    (row,) = verdict["rows"]
    trial = yaml.safe_load(Path("runs/job", row["runs"][0], "config.resolved.yaml").read_text())
    assert trial["optimizer"]["schedule"]["warmup"] == pytest.approx(row["steps"] / 5, abs=1)
    compress = trial["exchange"]["compress"]
    assert best["exchange"]["compress"] == compress | {"rank": 16 * compress["rank"], "start_step": 2000}
    real = yaml.safe_load(GPT_JOB)
    assert [best[key] for key in ("data", "model", "optimizer")] == [
        real[key] for key in ("data", "model", "optimizer")
    ]
    assert (best["train"]["steps"], best["run"]["eval_every"]) == (10000, 500) and "log_every" not in best["run"]
    assert trial["train"]["orthogonalize"] == best["train"].get("orthogonalize", False) == verdict["orthogonalize"]
    assert ("Every row has" if verdict["orthogonalize"] else "No row has") in verdict["text"][2]
    (run,) = csv.DictReader(Path("runs/job/runs.csv").read_text().splitlines())
    assert not any(value for key, value in run.items() if "bytes" in key or "traffic" in key), "they are not the row's"


@pytest.mark.slow
def test_a_node_becomes_one_worker_with_the_real_batch_and_its_job_has_no_other_layout(capfd):
    cluster = "train.orthogonalize=true", "--hosts=2", "--bandwidth=100Mbit/s", "--methods=GoSGD"
    verdict, best = compare("gpt.yaml", *cluster, "--shrink", *SMALL_GPT)
    assert (best["data"]["batch_size"], best["train"]["replicate"], best["run"]["workers"]) == (32, 2, 2)
    assert verdict["orthogonalize"] and not [*Path("runs/job").glob("One-GPU*")], "the job has decided"
    launch = ["launch", "slurm", "runs/job/best.yaml", "--mem=8G"]
    for layout, message in (("--nodes=4", "got 4, expected 2"), ("--gpus-per-node=8", "got 8, expected 2")):
        assert main([*launch, layout]) == 2
        assert message in capfd.readouterr().err and not Path("runs/job-best").exists()
    assert main([*launch, "run.nodes=4", "run.workers=4"]) == 0
    script = Path("runs/job-best/slurm.sh").read_text()
    assert "--nodes=4\n" in script and "--gpus-per-node=2\n" in script


@pytest.mark.slow
def test_one_process_with_the_global_batch_has_the_loss_and_the_time_of_ddp():
    job = "digits", "name=job", "train={steps: 12, orthogonalize: false}", "model={name: mlp}", "run.workers=4"
    cluster = "simulate={step_time: 1, bandwidth: 1Gbit/s, model_size: 100MB}", "run.tensorboard=false"
    verdict, _ = compare(*job, *cluster, "optimizer={name: sgd, lr: 0.1}", "--methods=DDP")
    (row,) = verdict["rows"]
    pooled = json.loads(Path("runs/job", row["runs"][0], "final/summary.json").read_text())
    assert (
        forked(["train", "runs/job/best.yaml", cluster[0], f"train.steps={row['steps']}", "data.held_out=validation"])
        == 0
    )
    whole = json.loads(Path("runs/job-best/final/summary.json").read_text())
    assert (pooled["workers"], whole["workers"]) == (1, 4)
    assert pooled["loss"] == pytest.approx(whole["loss"], rel=1e-4)
    assert pooled["simulated_seconds"] == pytest.approx(whole["simulated_seconds"], rel=1e-6)


@pytest.mark.slow
def test_the_winner_is_chosen_on_validation_data_and_scored_on_test_data():
    """The test labels are swapped, so the row that has learned the most has the worst test score."""
    points = np.random.default_rng(0).normal(size=(400, 2))
    for name, labels in (("train.csv", "ab"), ("test.csv", "ba")):
        Path(name).write_text("x,y,label\n" + "".join(f"{x},{y},{labels[int(x > y)]}\n" for x, y in points))
    Path("table.yaml").write_text(TABLE_JOB)
    verdict, best = compare("table.yaml", "--hosts=2", "--bandwidth=100Mbit/s", "--methods=DDP,none")
    ddp, winner = verdict["rows"]
    assert verdict["best"] == winner["name"] == "No communication" and verdict["chosen_on_validation_data"]
    assert winner["validation_score"] > ddp["validation_score"] and winner["score"] < min(0.2, ddp["score"])
    assert verdict["speedup_range"] is None and "But DDP has a test accuracy of" in verdict["text"][1]
    assert "held_out" not in best["data"] and "eval_test" not in best["run"]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("schedule", ["{name: exponential}", "{name: cosine, warmup: 450}"])
def test_a_built_in_job_in_epochs_runs_through_its_whole_schedule_in_few_steps(schedule):
    job = "digits", "name=job", "train={epochs: 20, orthogonalize: false}", f"optimizer.schedule={schedule}"
    cluster = "model={name: mlp}", "--workers=2", "--bandwidth=1Gbit/s", "--model-size=500MB", "--methods=DDP"
    verdict, _ = compare(*job, *cluster, "--shrink", "train.epochs=1")
    lines = Path("runs/job", verdict["rows"][0]["runs"][0], "workers/0/metrics.jsonl").read_text().splitlines()
    rates = [json.loads(line)["learning_rate"] for line in lines]
    assert len(rates) < 20 and rates[-1] < 0.4 * max(rates)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("gpt.yaml --gpus-per-node 2", "got no --nodes"),
        ("gpt.yaml --nodes 2", "got no --gpus-per-node or --workers-per-node"),
        ("wide.py --gpus-per-node 2", "got no --nodes"),
        ("gpt.yaml run.nodes=3", "got 4, expected a multiple of run.nodes = 3"),
        ("gpt.yaml run.nodes=2 --workers-per-node 4", "got 4, expected 2"),
    ],
)
def test_a_job_is_launched_only_with_a_complete_layout(words, message, capsys):
    assert main(["launch", "slurm", *words.split()]) == 2
    assert message in capsys.readouterr().err and not Path("runs").exists()
