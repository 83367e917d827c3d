"""DiLoCo with FSDP2 on GPUs with NCCL."""

from pathlib import Path

import pytest
from support.commands import Command, environment
from support.gpus import Log, gosgd_with_forks
from support.sharded_diloco import SHARDED, check_equals_unsharded, check_resumes_bitwise

pytestmark = pytest.mark.gpu(devices=4)


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(name, given):
    log = Log(Path(f"{name}.log").absolute())
    variables = environment() | {"STANDIN_LOG": str(log.path)}
    with Command(Path.cwd(), ["train", *given, "--workers=2", f"run.dir={name}"], variables, gosgd_with_forks) as job:
        output = "".join(job.communicate())
    assert job.returncode == 0, output
    # FSDP causes this race even with a single worker.
    of_fsdp = {"freed without record_stream during add_"} if SHARDED in given else set()
    assert {event.detail for event in log.events("race")} <= of_fsdp
    if name in ("parts", "undisturbed"):  # NCCL can deadlock unless peers launch on all communicators in one order
        calls = [[], [], [], []]
        for event in log.events("nccl"):
            calls[int(event.device)].append(event.detail.split()[0])
        assert calls[:2] == calls[2:]
    return Path(name)


@pytest.mark.nightly
def test_sharded_diloco_equals_the_unsharded_job():
    check_equals_unsharded(train)


def test_sharded_diloco_resumes_bitwise(monkeypatch):
    check_resumes_bitwise(train, monkeypatch, "diloco")
