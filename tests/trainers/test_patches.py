"""A patch of another library fails loudly if the library has renamed or removed the attribute."""

import os

import pytest
import torch
from torch.optim import Optimizer

from gosgd.configs import load
from gosgd.configs.support.errors import UserError
from gosgd.launch.programs.memory_check import _optimizer_state
from gosgd.trainers.config import Run

HEALTH_CHECK = "_accelerator_graph_capture_health_check"
HEALTH_CHECK_OF_TORCH_2_10 = "_cuda_graph_capture_health_check"


def memory_of_adam():
    run = load("digits", ["optimizer={name: adam}"], Run).config
    return _optimizer_state(run, [torch.zeros(10, requires_grad=True)])


def test_the_question_of_adam_to_the_gpu_is_also_replaced_under_its_name_in_torch_2_10(monkeypatch):
    """The name is that of torch/optim/optimizer.py in torch 2.10.0, which `Adam.step` calls."""
    asked = []
    monkeypatch.delattr(Optimizer, HEALTH_CHECK, raising=False)
    monkeypatch.setattr(Optimizer, HEALTH_CHECK_OF_TORCH_2_10, lambda self: asked.append(self), raising=False)
    monkeypatch.setattr(torch.optim.Adam, "step", lambda self: getattr(self, HEALTH_CHECK_OF_TORCH_2_10)())
    memory_of_adam()
    assert asked == []


def test_a_version_of_torch_without_the_patched_function_is_refused(monkeypatch):
    for name in (HEALTH_CHECK, HEALTH_CHECK_OF_TORCH_2_10):
        monkeypatch.delattr(Optimizer, name, raising=False)
    with pytest.raises(UserError, match=r"got torch \S+, whose Adam has no attribute '\w+_health_check', expected"):
        memory_of_adam()


@pytest.mark.filterwarnings("ignore:The `srun` command is available")
def test_a_version_of_lightning_without_the_patched_method_is_refused(monkeypatch):
    from lightning.pytorch import Trainer
    from lightning.pytorch.strategies import DDPStrategy

    from gosgd.trainers.integrations.lightning import GossipCallback

    monkeypatch.setattr(os, "environ", dict(os.environ))  # the callback sets RANK and WORLD_SIZE
    trainer = Trainer(accelerator="cpu", devices=1, strategy=DDPStrategy(), logger=False)
    monkeypatch.delattr(DDPStrategy, "configure_ddp")
    with pytest.raises(UserError, match=r"got lightning \S+, whose DDPStrategy has no attribute 'configure_ddp'"):
        GossipCallback().setup(trainer, None, "fit")


def test_a_version_of_accelerate_without_the_patched_attribute_is_refused():
    from accelerate.state import AcceleratorState

    from gosgd.trainers.scripts.accelerate_setup import set_processes

    try:
        with pytest.raises(UserError, match=r"got accelerate \S+, whose PartialState has no attribute 'renamed'"):
            set_processes(renamed=1)
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
