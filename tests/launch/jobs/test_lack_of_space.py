"""Full shared memory or disk: the job falls back to another directory, fails early, or still saves its model."""

import json
import re
import subprocess
from functools import partial

import pytest
import torch
from support.commands import Command, gosgd, main
from support.interpreters import python, torchrun, unshare_mounts
from support.launching import environment
from support.run_files import summary_of
from support.small_disk import disk

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, suggest_shm_size
from gosgd.gossip.communication.parameter_server.remote_workers import RemoteWorker

SCRIPT = """
import os, time
from pathlib import Path

import torch

import gosgd


def fill(folder):
    with open(Path(folder, f"filler-{{os.getpid()}}"), "wb") as file:
        state = os.statvfs(folder)
        os.posix_fallocate(file.fileno(), 0, state.f_bavail * state.f_frsize - 200_000)


model = torch.nn.Linear(500, 500)
optimizer = torch.optim.SGD(model.parameters(), 0.001)
with gosgd.attach(model, optimizer, rho=0.5) as exchange:
    exchange.start()
    {started}
    for step in range(6):
        optimizer.zero_grad()
        model(torch.ones(500)).square().mean().backward()
        optimizer.step()
        Path("trained").touch()
        with exchange.consensus_weights():
            pass
if exchange.holds_consensus:
    torch.save(model.state_dict(), "model.pt")
"""
"""A training script whose model has 1 MB of weights."""
WIDE = "model.hidden=[3400]"
"""An override that gives the model of small.yaml 1 MB of weights."""
TWO = ["--standalone", "--nproc-per-node=2"]


def with_small_dev_shm(program, arguments):
    """Run a program in this process, with a private 512 KiB /dev/shm."""
    unshare_mounts()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "tmpfs", "/dev/shm"], check=True)
    return program(arguments)


def run(folder, arguments, variables, program=gosgd):
    with Command(folder, arguments, variables, program) as process:
        return process.wait(), process.output(1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "arguments", "model"),
    [
        (gosgd, ["run", "--workers", "2", "train.py"], "model.pt"),
        (torchrun, [*TWO, "-m", "gosgd", "run", "train.py"], "model.pt"),
        (torchrun, [*TWO, "train.py"], "model.pt"),
        (python, ["train.py"], "model.pt"),
        (torchrun, [*TWO, "-m", "gosgd", "train", "small.yaml", WIDE], "runs/small/final/model.safetensors"),
        (gosgd, ["train", "small.yaml", WIDE, "exchange={method: downpour}"], "runs/small/final/model.safetensors"),
    ],
    ids=["run", "run under torchrun", "attach under torchrun", "attach", "train under torchrun", "train with a server"],
)
@pytest.mark.in_ci("run", "train with a server")
def test_weights_that_do_not_fit_into_dev_shm_go_to_the_temporary_directory(job, program, arguments, model):
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("another /dev/shm takes root")
    (job / "train.py").write_text(SCRIPT.format(started=""))
    (job / "tmp").mkdir()
    variables = {name: value for name, value in environment().items() if name != "GOSGD_SHM_DIR"}
    code, error = run(job, arguments, variables | {"TMPDIR": f"{job}/tmp"}, partial(with_small_dev_shm, program))
    assert code == 0, error
    assert error.count(f"messages are stored in {job}/tmp, which is slower") == 1, error
    assert "docker run --shm-size=1g" in error
    assert "cannot share" not in error
    assert (job / model).exists()
    assert not list((job / "tmp").glob("*gosgd-*"))


def test_suggested_shm_size_scales_with_required_bytes():
    assert [suggest_shm_size(gibibytes << 30) for gibibytes in (1, 8, 100)] == ["2g", "12g", "150g"]


def test_script_with_insufficient_shared_memory_is_rejected_before_first_step(job):
    (job / "train.py").write_text(SCRIPT.format(started=""))
    with disk(10_000) as folder:  # enough for the messages, but not for the published weights
        variables = environment() | {"GOSGD_SHM_DIR": str(folder)}
        code, error = run(job, ["run", "--workers", "2", "train.py"], variables)
    assert code == 2, error
    assert re.search(r"shared memory: got [\d,]+ bytes free .* expected 13,[\d,]+ bytes; .*--shm-size=1g", error)
    assert not (job / "trained").exists()


def test_a_script_saves_its_model_and_checkpoint_although_shared_memory_has_filled_up(job):
    (job / "train.py").write_text(SCRIPT.format(started="fill(os.environ['GOSGD_SHM_DIR'])"))
    with disk(20_000) as folder:
        arguments = ["run", "--workers", "1", "--checkpoint-every", "0.001s", "train.py"]
        code, error = run(job, arguments, environment() | {"GOSGD_SHM_DIR": str(folder)})
    assert code == 0, error
    assert error.count("cannot share its weights") == 1
    assert torch.load("model.pt")["weight"].shape == (500, 500)
    assert (job / "runs/train/checkpoints/consensus.safetensors").exists()


WITH_DDP = """
import os, sys

import torch
import torch.distributed as dist

filler = "{folder}/filler"
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(6):
    if step == 2 and dist.get_rank() == 0:
        os.system(f"cat /dev/zero > {{filler}} 2> /dev/null")
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
{trained}
if dist.get_rank() == 0:
    torch.save(model.state_dict(), "model.pt")
"""


def run_and_fill(job, *options, trained=""):
    with disk(4000) as folder:
        (job / "train.py").write_text(WITH_DDP.format(folder=folder, trained=trained))
        return run(job, ["run", "--workers", "2", "--run-dir", f"{folder}/run", *options, "train.py"], environment())


@pytest.mark.slow
@pytest.mark.parametrize("method", ["balanced_sync", "gosgd"])
@pytest.mark.in_ci("gosgd")
def test_script_succeeds_and_prints_notices_when_summary_cannot_be_written(job, method):
    code, error = run_and_fill(job, "--exchange", f"method={method}")
    assert code == 0, error
    assert error.count("final/summary.json could not be written") == 1
    assert ("the workers train with the method gosgd" in error) == (method == "gosgd")
    assert (job / "model.pt").exists()


@pytest.mark.slow
def test_a_script_can_print_while_the_disk_of_its_logs_is_full(job):
    trained = """
for stream in (sys.stdout, sys.stderr):
    print("x" * 100_000, file=stream, flush=True)
dist.barrier()
if dist.get_rank() == 0:
    os.remove(filler)
    print("there is room again", file=sys.stderr)
"""
    code, error = run_and_fill(job, trained=trained)
    assert code == 0, error
    assert error.count("is full; the job continues") == 1
    assert "there is room again" in error
    assert (job / "model.pt").exists()


@pytest.mark.slow
def test_full_disk_fails_script_that_prints_to_its_own_file(job):
    code, _ = run_and_fill(job, trained="os.dup2(os.open('/dev/full', os.O_WRONLY), 1)\nprint('result')")
    assert code == 1
    assert not (job / "model.pt").exists()


FILLS = """
import os

import torch


class Fills(torch.nn.Linear):
    '''Fills a file system in its tenth step. Its weights take 1 MB.'''

    def __init__(self, shape, classes, folder):
        super().__init__(shape[0], classes)
        self.unused = torch.nn.Parameter(torch.zeros(250_000))
        self.folder, self.steps = folder, 0

    def forward(self, x):
        self.steps += self.training
        if self.steps == 10 and self.training and os.environ["RANK"] == "0":
            state = os.statvfs(self.folder)
            with open(f"{self.folder}/filler", "wb") as file:
                os.posix_fallocate(file.fileno(), 0, state.f_bavail * state.f_frsize - 200_000)
        return super().forward(x) + 0 * self.unused[0]
"""


def train_and_fill(job, folder, *overrides, **variables):
    (job / "filling.py").write_text(FILLS)
    model = f"model={{name: 'filling:Fills', folder: {folder}}}"
    return run(job, ["train", "own.yaml", model, "train.steps=40", *overrides], environment() | variables)


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["{method: persyn, tau: 2}", "{method: downpour}", "{method: none}"])
@pytest.mark.in_ci("{method: persyn, tau: 2}", "{method: downpour}")
def test_a_yaml_job_saves_its_model_although_shared_memory_has_filled_up(job, exchange):
    with disk(20_000) as folder:
        overrides = [f"exchange={exchange}", "run.eval_every=30", "run.workers=1"]
        code, error = train_and_fill(job, folder, *overrides, GOSGD_SHM_DIR=str(folder))
    assert code == 0, error
    assert not (job / "runs/own/events.jsonl").exists(), "no worker has failed"
    assert (job / "runs/own/final/model.safetensors").exists()
    assert not json.loads((job / "runs/own/final/summary.json").read_text())["interrupted"]


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["{method: persyn, tau: 10}", "{method: gosgd}"])
@pytest.mark.in_ci("{method: persyn, tau: 10}")
def test_a_job_whose_disk_has_filled_up_before_the_final_model_fails(job, exchange):
    with disk(4000) as folder:
        overrides = [f"exchange={exchange}", f"run.dir={folder}/run", "run.workers=1"]
        code, error = train_and_fill(job, folder, *overrides)
    assert code == 1
    assert "none of them wrote" in error


@pytest.mark.parametrize(
    ("arguments", "setting"),
    [(["train", "small.yaml", WIDE, "run.dir={}"], "run.dir"), (["run", "--run-dir", "{}", "train.py"], "--run-dir")],
    ids=["train", "run"],
)
def test_a_disk_without_room_for_the_model_is_rejected_before_the_first_step(job, arguments, setting):
    (job / "train.py").write_text(SCRIPT.format(started=""))
    with disk(500) as folder:
        code, error = run(job, [word.format(folder / "run") for word in arguments], environment())
        assert list(folder.iterdir()) == []
    assert code == 2, error
    assert re.search(rf"{setting}: got {folder}/run with [\d.]+ kB free, expected 1(\.\d+)? MB for the model", error)
    assert not (job / "trained").exists()


def test_the_temporary_files_of_a_killed_job_are_removed_by_the_next_one(tmp_path):
    program = "import os, sys, pathlib; from gosgd.gossip.communication.membership.shm_directory import ShmDirectory\n"
    program += "ShmDirectory.create(1, 1).set_tensor_location(pathlib.Path(sys.argv[1])); os._exit(0)"
    assert run(tmp_path, ["-c", program, str(tmp_path)], environment(), python) == (0, "")
    assert len(list(tmp_path.iterdir())) == 1
    ShmDirectory.create(1, 1).remove()
    assert list(tmp_path.iterdir()) == []


def publish_twice_for_another_host(arguments):
    weights = torch.zeros(250_000)
    worker = RemoteWorker(ShmDirectory.create(2, 2), 1, weights, fingerprint=0)
    for step in (1, 2):
        worker.publish(weights, step, step)
    return 0


def test_sharing_weights_with_other_host_warns_once_when_shared_memory_is_full(tmp_path):
    with disk(500) as folder:
        code, error = run(tmp_path, [], environment() | {"GOSGD_SHM_DIR": str(folder)}, publish_twice_for_another_host)
    assert (code, error.count("cannot share its weights")) == (0, 1), error


@pytest.mark.slow
def test_a_resumed_job_needs_no_more_disk_space_than_a_new_one(job):
    """The model and each checkpoint have 1 MB."""
    options = ["small.yaml", "--workers=1", "model.hidden=[3300]", "run.checkpoint_every=2", "--resume", "auto"]
    with disk(kibibytes=3600) as folder:
        for steps in (4, 8):
            assert main(["train", *options, f"train.steps={steps}", f"run.dir={folder}/run"]) == 0
            assert summary_of(folder)["steps"] == steps
        assert len([*folder.glob("run/checkpoints/worker-0/step-00000000[68].*")]) == 2
