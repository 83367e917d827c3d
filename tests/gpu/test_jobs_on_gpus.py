"""`gosgd train` on GPUs, from the command line to the final model."""

import json
import math

import pytest
import torch
from safetensors.torch import load_file
from support.commands import Command, environment, gosgd
from support.gpus import Log, gosgd_with_forks
from support.loop_jobs import SIMULATED, weights, write_jobs

pytestmark = pytest.mark.gpu(devices=2)

BALANCED = ["digits", "exchange={method: balanced_sync}", "train={steps: 12}", "model={name: mlp, hidden: [16]}"]


def train(folder, words, code=0, program=gosgd_with_forks, **variables):
    """Run a two-worker job with the run directory `run`, check that it had no data races, and return its output."""
    folder.mkdir(exist_ok=True)
    log = Log(folder / "stand-in.log")
    variables = environment() | {"STANDIN_LOG": str(log.path), **variables}
    with Command(folder, ["train", *words, "--workers=2", "run.dir=run"], variables, program) as process:
        output = "".join(process.communicate())
    assert process.returncode == code, output
    assert not log.events("race")
    return output


def test_gpt_recipe_learns_real_text(tmp_path):
    """The text is Python's standard library. The workers start as new interpreters, as they always do with GPUs."""
    small = ["model={name: gpt, layers: 2, heads: 2, width: 32}", "train.steps=60", "optimizer.schedule.warmup=5"]
    # With compute capability 7.0, Muon avoids bfloat16, which is very slow on many CPUs.
    output = train(tmp_path, ["gpt", *small, "run.eval_every=60"], program=gosgd, STANDIN_CAPABILITY="7.0")
    assert "messages in GPU memory (verified)" in output or "messages in host memory" in output
    summary = json.loads((tmp_path / "run/final/summary.json").read_text())
    assert summary["loss"] < 2.95 < math.log(256), "the frequencies of the bytes alone give more"
    assert len(json.loads((tmp_path / "run/env.json").read_text())["devices"]) >= 2


def test_balanced_sync_weights_on_gpu_match_cpu(tmp_path):
    train(tmp_path / "gpus", BALANCED)
    train(tmp_path / "cpu", [*BALANCED, "run.device=cpu"])
    on_gpus, on_cpu = (load_file(tmp_path / name / "run/final/model.safetensors") for name in ("gpus", "cpu"))
    torch.testing.assert_close(on_gpus, on_cpu, rtol=1e-3, atol=1e-4)


@pytest.mark.gpu(devices=2, only="stand-in")
def test_nccl_connection_failure_ends_job_with_original_message(tmp_path):
    assert "Error while creating shared memory segment" in train(tmp_path, BALANCED, 2, STANDIN_NCCL_FAILS_ON="1")


@pytest.mark.gpu(devices=2, only="stand-in")
def test_device_cuda_reports_driver_failure_instead_of_using_cpu(tmp_path):
    output = train(tmp_path, [*BALANCED, "run.device=cuda"], 2, STANDIN_DRIVER_ERROR="The driver is too old")
    assert "run.device: cuda needs a GPU" in output
    assert f"({torch.cuda.device_count()} GPUs: The driver is too old); check the driver" in output


@pytest.mark.parametrize(
    "method", ["p2p", pytest.param("async_diloco, orthogonalize: false", marks=pytest.mark.nightly)]
)
def test_simulated_channels_on_gpus_match_cpu(tmp_path, method):
    words = [*BALANCED, f"exchange={{method: {method}}}", "simulate={step_time: [1, 1.7], bandwidth: 5kB/s}"]
    train(tmp_path / "gpus", words)
    train(tmp_path / "cpu", [*words, "run.device=cpu"])
    on_gpus, on_cpu = (load_file(tmp_path / name / "run/final/model.safetensors") for name in ("gpus", "cpu"))
    torch.testing.assert_close(on_gpus, on_cpu, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(
    "settings",
    [
        ["loop.name=loops:gan"],
        ["loop={name: 'loops:classifier', kind: sam}", "exchange={method: gosgd, rho: 1}", SIMULATED],
    ],
    ids=["gan-ddp", "sam-gosgd"],
)
def test_a_loop_on_gpus_matches_cpu(tmp_path, settings):
    for device in ("cuda", "cpu"):
        (tmp_path / device).mkdir()
        write_jobs(tmp_path / device)
        train(tmp_path / device, ["loop.yaml", *settings, f"run.device={device}"])
    torch.testing.assert_close(weights(tmp_path / "cuda/run"), weights(tmp_path / "cpu/run"))


@pytest.mark.nightly
def test_a_loop_with_an_nccl_collective_on_one_worker_ends_with_an_error(tmp_path):
    write_jobs(tmp_path)
    assert "on only one" in train(tmp_path, ["loop.yaml", "loop={name: 'loops:faulty', mistake: collective}"], 2)


@pytest.mark.nightly
@pytest.mark.gpu(devices=4)
def test_a_loop_trains_with_two_gpus_per_worker(tmp_path):
    write_jobs(tmp_path)
    train(tmp_path, ["loop.yaml", "exchange.method=gosgd", "train.replicate=2", SIMULATED])
    assert json.loads((tmp_path / "run/final/summary.json").read_text())["loss"] < math.log(3)
