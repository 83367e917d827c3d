"""Startup, divergence checks and checkpointing allocate no temporary memory as large as a weight tensor."""

import math
from functools import partial

import pytest
import torch
from support.peak_memory import peak_rise
from support.remote_objects import in_new_process, reaped
from torch import nn

from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.added_tensors import AddedTensorFinder
from gosgd.gossip.weights.divergence import AsyncRms
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.checkpoints.final_model import save_model
from gosgd.trainers.checkpoints.model_state import load_unexchanged_state, unexchanged_state
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner
from gosgd.trainers.trainer import Trainer

LARGE = 48 << 20
"""Size of the large tensor in bytes."""
ALLOWED = LARGE // 3
"""The temporary memory allowed, enough for a few chunks of the tensor."""
SMALL = 1 << 16


def large(size, dtype=torch.float32, channels_last=False):
    tensor = torch.ones(size // dtype.itemsize // 256, 16, 4, 4, dtype=dtype)
    return tensor.contiguous(memory_format=torch.channels_last) if channels_last else tensor


def model_with(role, tensor):
    model = nn.Linear(2, 2, dtype=tensor.dtype if role == "trained" else None)
    if role == "buffer":
        model.register_buffer("large", tensor)
    else:
        model.large = nn.Parameter(tensor, requires_grad=role == "trained")
    return model


class Measurement:
    def temporary(self, case, folder, *arguments):
        """Return the peak temporary memory of an action. A run at a small size first loads the code.

        `case` returns the action, and the number of bytes that it may keep or memory-map.
        """
        for size in (SMALL, LARGE):
            place = folder / str(size)
            place.mkdir()
            action, kept = case(size, place, *arguments)
            rise = peak_rise(action)
        return rise - kept


@pytest.fixture
def check(tmp_path):
    def measure(case, *arguments):
        with reaped([in_new_process(Measurement, GOSGD_SHM_DIR=str(tmp_path))]) as (process,):
            process.answer()
            temporary = process.ask("temporary", case, tmp_path, *arguments)
        for file in tmp_path.rglob("*"):
            if file.is_file():
                file.unlink()
        assert temporary < ALLOWED, f"{temporary >> 20} MiB for a tensor of {LARGE >> 20} MiB"

    return measure


def start(size, folder, role, dtype, channels_last):
    model = model_with(role, large(size, dtype, channels_last))

    def action():
        flat = FlatParameters(model)
        flat.check()
        AddedTensorFinder(flat, [model]).search(compare_values=True)

    return action, 0 if role == "frozen" else size  # the flat vector stays allocated


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "dtype", "channels_last"),
    [
        ("frozen", torch.bfloat16, False),
        ("frozen", torch.int8, False),
        ("frozen", torch.float32, True),
        ("trained", torch.float32, True),
        ("buffer", torch.float32, False),
    ],
    ids=str,
)
def test_startup_allocates_no_tensor_copy(check, role, dtype, channels_last):
    check(start, role, dtype, channels_last)


def measurement_of_magnitude(size, folder):
    vector = torch.ones(size // 2, dtype=torch.float16)

    def action():
        assert AsyncRms(vector, None).read() == pytest.approx(1.0, rel=1e-3)

    return action, 0


def test_divergence_check_does_not_copy_float16_weights(check):
    check(measurement_of_magnitude)


def examination(size, folder, dtype):
    model = model_with("trained", large(size, dtype))
    flat = FlatParameters(model)

    def action():
        assert flat.nonfinite() is None
        model.large.data[-1, -1] = -7
        assert flat.largest() == ("large", 7)
        model.large.data[-1, -1] = math.nan
        assert flat.nonfinite() == "large"

    return action, 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_locating_diverged_weights_allocates_no_tensor_copy(check, dtype):
    check(examination, dtype)


def comparison(size, folder):
    model = model_with("trained", large(size, torch.bfloat16))
    tensors = AddedTensorFinder(FlatParameters(model), [model])
    optimizer = torch.optim.SGD(model.parameters())
    optimizer.state[model.large]["slow"] = model.large.detach().clone()
    tensors.optimizers.append(optimizer)

    def action():
        assert [added.name for added in tensors.search(compare_values=False)] == ["slow of large in optimizer 0"]

    return action, 0


def test_comparing_optimizer_state_with_weights_allocates_no_tensor_copy(check):
    check(comparison)


def saving(size, folder, role, dtype, channels_last):
    model = model_with(role, large(size, dtype, channels_last))
    flat = FlatParameters(model)

    def action():
        load_unexchanged_state(model, unexchanged_state(model, flat))
        save_model(model, folder)

    # With channels_last, the checksum thread holds two reordered 4 MiB chunks, as the writer does.
    return action, (8 << 20) if channels_last else 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "dtype", "channels_last"),
    [
        ("frozen", torch.bfloat16, False),
        ("frozen", torch.float8_e4m3fn, False),
        ("buffer", torch.float8_e4m3fn, False),
        ("trained", torch.float32, True),
    ],
    ids=str,
)
def test_the_state_of_a_model_is_saved_and_restored_without_a_copy_of_a_tensor(check, role, dtype, channels_last):
    check(saving, role, dtype, channels_last)


def new_worker(size, folder):
    overrides = [f"model={{name: mlp, hidden: [{size // 4 // 75}]}}", "optimizer={name: sgd, momentum: 0.9}"]
    run = load("digits", [*overrides, "data.batch_size=1", "run.tensorboard=false"], RunConfig).config
    runner = Runner(run, RunDirectory(folder), Job.from_environment())
    return runner.worker, Trainer(runner.worker, run, runner.components)


def checkpoint(size, folder, restores):
    worker, trainer = new_worker(size, folder)
    next(worker.steps())
    trainer.step()
    checkpoints = worker._loop.services._checkpoints
    if not restores:
        return partial(checkpoints.save, 0, wait=True), 0
    checkpoints.save(0, wait=True)
    trainer.optimizer.state.clear()
    # The mapped checkpoint file, which contains the weights and the momentum, counts as resident memory.
    return partial(checkpoints.restore, resume=True), 2 * size + size


@pytest.mark.slow
@pytest.mark.parametrize("restores", [False, True], ids=["written", "read"])
def test_checkpoint_save_and_restore_do_not_copy_weights(check, restores):
    check(checkpoint, restores)
