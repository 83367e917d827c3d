"""Jobs on simulated machines with failing GPUs and little memory."""

import os
import re
import subprocess

import pytest
from support.commands import ROOT, Command, gosgd, main
from support.interpreters import python, unshare_mounts
from support.launching import environment, job_directories
from support.run_files import lines

from gosgd.launch.jobs.memory_check import check_gpu_memory

SMALL_SHARED_MEMORY = 64 << 20


def with_small_shared_memory(arguments):
    """Run `gosgd` in this process, with a small private /dev/shm."""
    unshare_mounts()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SMALL_SHARED_MEMORY}", "tmpfs", "/dev/shm"], check=True)
    return gosgd(arguments)


BREAKS = '''
"""A model whose first process ends with an error of CUDA; the next one writes down how it was started.

Until then the other worker is slow, so that it does not end the job alone.
"""

import os
import sys
import time
from pathlib import Path

from torch import nn


class Breaks(nn.Linear):
    def __init__(self, shape, classes):
        super().__init__(shape[0], classes)

    def forward(self, x):
        if self.training and self._is_first():
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        Path("arguments-" + os.environ.get("RANK", "launcher")).write_text(" ".join(sys.argv))
        if self.training and sys.argv[-1] == "exchange.memory=host":
            Path("returned").touch()
        if self.training and not Path("returned").exists():
            time.sleep(0.2)
        return super().forward(x)

    def _is_first(self):
        try:
            Path("broken").touch(exist_ok=False)
        except FileExistsError:
            return False
        return True
'''


@pytest.mark.slow
def test_cpu_job_does_not_initialize_cuda(job):
    (job / "sitecustomize.py").write_text(
        "import torch\n"
        "def touched(*arguments): raise AssertionError('CUDA was used')\n"
        "torch.cuda.init = torch.cuda.is_available = torch.cuda.device_count = touched\n"
        "torch.accelerator.is_available = torch.accelerator.device_count = touched\n"
    )
    variables = environment() | {"PYTHONPATH": os.pathsep.join([str(job), str(ROOT)])}
    arguments = ["-m", "gosgd", "train", "small.yaml", "run.device=cpu", f"run.dir={job}/run"]
    with Command(job, arguments, variables, python) as process:
        assert process.communicate()[1] == ""
    assert process.returncode == 0


@pytest.mark.slow
def test_worker_restarts_with_host_memory_buffers_after_cuda_error(job, capsys):
    (job / "breaking.py").write_text(BREAKS)
    assert main(["train", "own.yaml", "model.name=breaking:Breaks", "train.steps=300", f"run.dir={job}/run"]) == 0
    said = re.search(
        r"worker (\d) failed with exit code 1; restart 1 of 3, with messages in host memory after a CUDA error",
        capsys.readouterr().err,
    )
    assert (job / f"arguments-{said[1]}").read_text().endswith("exchange.memory=host")
    assert [line["event"] for line in lines(job / "run" / "events.jsonl")] == ["failure", "restart"]


@pytest.mark.slow
def test_a_job_that_does_not_fit_into_dev_shm_uses_the_temporary_directory(job):
    """A Docker container has 64 MiB of /dev/shm."""
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("another /dev/shm takes root")
    (job / "tmp").mkdir()
    variables = {name: value for name, value in environment().items() if name != "GOSGD_SHM_DIR"}
    arguments = ["train", "small.yaml", "model.hidden=[4096, 2048]", "train.steps=4", f"run.dir={job}/run"]
    with Command(job, arguments, variables | {"TMPDIR": f"{job}/tmp"}, with_small_shared_memory) as process:
        _, error = process.communicate()
    assert process.returncode == 0, error
    first, second = error.splitlines()
    assert re.fullmatch(
        rf"gosgd: /dev/shm has 67\.1 MB free and the job needs up to \d+ MB: messages are stored in {job}/tmp, which is"
        r" slower",
        first,
    )
    assert second == "to enlarge /dev/shm: docker run --shm-size=1g, or mount -o remount,size=1g /dev/shm"
    assert not list((job / "tmp").glob("*gosgd-*"))
    assert job_directories() == []


@pytest.mark.parametrize(
    ("workers", "shard", "gpus", "advice"),
    [
        (4, 1, 4, ""),
        (8, 1, 4, "--workers 4"),
        (4, 1, 2, "--workers 2"),
        (1, 2, 2, ""),
    ],
)
def test_gpu_memory_check_suggests_settings_that_fit(tmp_path, monkeypatch, workers, shard, gpus, advice):
    driver = tmp_path / "nvidia-smi"
    driver.write_text("#!/bin/sh\nprintf '%s\\n' 4096 24576\n")
    driver.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    memory = {"weights": 5 << 30, "gradients": 5 << 30, "optimizer": 10 << 30, "exchange": 30 << 30}
    if not advice:
        check_gpu_memory(memory, workers, shard, gpus)
        return
    with pytest.raises(
        ValueError, match=rf"21\.5 GB of GPU memory each.* do not fit on .* up to 25\.8 GB each, so use {advice}$"
    ):
        check_gpu_memory(memory, workers, shard, gpus)


def test_gpu_memory_check_suggests_sharding_for_oversized_model(tmp_path, monkeypatch):
    monkeypatch.setattr("gosgd.launch.jobs.memory_check._largest_gpu_bytes", lambda: 24 << 30)
    with pytest.raises(ValueError, match=r"they do not fit on .*, so use --workers 4 train\.shard=2$"):
        check_gpu_memory({"weights": 40 << 30}, 8, 1, 8)
    with pytest.raises(ValueError, match=r"they do not fit on .*, so use a smaller model$"):
        check_gpu_memory({"weights": 400 << 30}, 1, 1, 8)
