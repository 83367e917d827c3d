"""/dev/shm is sized for NCCL and `DataLoader` workers, and running out of it raises an error."""

import ctypes
import os
import re
import subprocess

import pytest
from PIL import Image
from support.commands import gosgd
from support.launching import started
from test_launch_kubernetes import pods, write

from gosgd.launch.cli.main import main
from gosgd.launch.cluster.kubernetes import parse_quantity

MIB = 1 << 20
CLONE_NEWNS = 0x20000
OWN = """
import torch
from torch import nn


class Corner(nn.Linear):
    def forward(self, x):
        return super().forward(x.flatten(1)[:, :4])


def corner():
    return Corner(4, 2)


def pad(samples):  # full batches are far larger than the launcher can tell from a few samples
    return torch.zeros(len(samples), 4 if len(samples) < 64 else 1 << 16), torch.arange(len(samples)) % 2


def growing():
    sets = [torch.utils.data.TensorDataset(torch.zeros(n, 4), torch.arange(n) % 2) for n in (640, 8)]
    return tuple(torch.utils.data.DataLoader(one, 64, collate_fn=pad, num_workers=1) for one in sets)
"""


@pytest.fixture
def images(job):
    """Create an image folder, and return the arguments of a job with 12 MiB batches."""
    (job / "large_batches.py").write_text(OWN)
    for index in range(24):
        folder = job / "photos" / ("train" if index < 16 else "test") / str(index % 2)
        folder.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8), (10 * index, 0, 0)).save(folder / f"{index}.png")
    data = "data={name: image_folder, root: photos, size: 1024, batch_size: 4, in_memory: false, normalize: false}"
    return ["small.yaml", data, "model={name: 'large_batches:corner'}", "train.steps=4", "run.eval_every=2"]


def shared_memory_of(manifests):
    return parse_quantity("", pods(manifests)[0]["volumes"][0]["emptyDir"]["sizeLimit"])


def gosgd_on_tmpfs(arguments):
    """Run gosgd in a private mount namespace, whose /dev/shm has the size of the first argument."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={arguments[0]}", "tmpfs", "/dev/shm"], check=True)
    os.environ.pop("GOSGD_SHM_DIR", None)
    return gosgd(arguments[1:])


def train_on_tmpfs(job, capacity, *arguments):
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("a mount namespace takes root")
    with started(job, str(capacity), "train", *arguments, program=gosgd_on_tmpfs) as process:
        _, errors = process.communicate()
    return process.returncode, errors


def test_gpu_pod_shared_memory_includes_nccl_buffers(job, capsys):
    on_gpus = ["small.yaml", "exchange={method: fully_sync}", "--gpus-per-node", "8", "--nodes", "2"]
    assert shared_memory_of(write(job, *on_gpus)) > (1024 + 8 * 33) * MIB
    assert main(["launch", "kubernetes", *on_gpus, "--image", "a", "--shared-memory", "128Mi"]) == 2
    assert "got 128Mi, expected more than 264 MiB (NCCL 264)" in capsys.readouterr().err


@pytest.mark.slow
def test_shared_memory_size_scales_with_pod_cpu_count(job, images):
    few, many = (shared_memory_of(write(job, *images, "--cpus", cpus)) for cpus in ("8", "24"))
    assert many - few == 1.5 * 16 * 2 * 12 * MIB, "16 more DataLoader workers prefetch two batches each"


@pytest.mark.slow
def test_image_job_fits_generated_shm_size_and_rejects_smaller_size(job, images):
    found = write(job, *images, "data.loader_workers=2", "--nodes", "1")
    (job / "inside.yaml").write_text(found["ConfigMap"]["data"]["launch.yaml"])
    code, errors = train_on_tmpfs(job, 64 * MIB, "inside.yaml", "--resume", "auto")
    assert code == 2
    assert re.search(r"got 64 MiB free in /dev/shm, expected \d+ MiB \(training batches 145, evaluation", errors)
    code, errors = train_on_tmpfs(job, shared_memory_of(found), "inside.yaml", "--resume", "auto")
    assert code == 0, errors


@pytest.mark.slow
def test_dataloader_shm_exhaustion_fails_instead_of_hanging(job, images):
    data = "data={name: 'large_batches:growing', classes: 2}"
    code, errors = train_on_tmpfs(job, 8 * MIB, *images, data, "--workers", "1")
    assert code == 2
    assert "/dev/shm (8.39 MB) is full, and each DataLoader on this host needs 67.1 MB" in errors
