"""A replayed forward pass has the same effects as the original pass."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.extras.run.journal.calls import CallRecorder
from gosgd.extras.run.journal.journal import tick_of_all_reduce, tick_of_step
from gosgd.extras.run.journal.layouts import Layouts
from gosgd.extras.run.journal.recorder import JournalRecorder
from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.synchronous.restart.positions import FIRST_POSITION
from gosgd.extras.run.synchronous.restart.state_machine import StateMachine
from gosgd.extras.run.synchronous.step.models import DDPModel


def output_of_first_step(board, module, is_restarted):
    ranks = SimpleNamespace(
        board=board, rank=0, is_extra_worker=False, own=SimpleNamespace(position=FIRST_POSITION.for_status())
    )
    machine = StateMachine(starts_late=is_restarted)
    recorder = JournalRecorder(ranks, machine, print)
    machine.on_training_start(FIRST_POSITION)
    machine.on_step_start()
    if is_restarted:
        recorder.journal.begin_replay()
        machine.on_peer_state(machine.position.for_status(), updates=1, is_of_step_start=False)
    recorder.journal.cut(tick_of_step(0))
    output = CallRecorder(recorder, Layouts(recorder), lambda: True).of_module(module)(torch.ones(3))
    recorder.journal.cut(tick_of_all_reduce(0))
    return output.item()


def test_a_rank_that_gets_later_weights_before_its_first_pass_sees_the_recorded_output(tmp_path):
    board = Board(tmp_path)
    recorded, replayed = (output_of_first_step(board, nn.Linear(3, 1), is_restarted) for is_restarted in (False, True))
    assert replayed == recorded


@pytest.fixture
def ddp():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield DistributedDataParallel(nn.BatchNorm1d(3))
    dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.parametrize("is_skipped", [True, False], ids=["skipped", "without its all-reduce"])
def test_a_replayed_training_pass_makes_the_broadcast_of_buffers_due_as_in_ddp(ddp, is_skipped):
    model, batch = DDPModel(0, ddp, "group"), torch.randn(4, 3)
    ddp(batch).sum().backward()
    assert ddp.will_sync_module_buffers()
    with torch.no_grad():
        ddp(batch)
    assert not ddp.will_sync_module_buffers()
    if is_skipped:
        model.skip_forward(ddp)
    else:
        model.pause_sync(ddp)
        ddp(batch)
        model.resume_sync()
    assert ddp.will_sync_module_buffers()
