"""`async_diloco` on real processes that are killed and suspended at random: every packet is applied exactly once."""

import random
import signal

import numpy as np
import pytest
import torch
from support.remote_objects import PATIENCE_S, answers, until
from support.workers import Worker
from torch import nn

from gosgd.gossip.methods.async_diloco import shared_base

WORKERS, BLOCKS, GROUP, GENERATIONS = 4, 2, 512, 2
CELLS = WORKERS * GENERATIONS
"""Each process updates only its own cell: one quantization group per block, which sign compression keeps exact."""


class Cells(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(BLOCKS, CELLS, GROUP))


class Counter(Worker):
    """A worker whose every packet adds 1 to its own cell, so the cell counts its packets in the shared base weights."""

    def __init__(self, *arguments, **options):
        # Keep all packets for retransmission. A worker that had to download the base weights would lose its own steps.
        shared_base._SMALL_MODEL_LOG_PACKETS = 10**4
        super().__init__(*arguments, **options)

    def count(self, steps):
        exchange = self.exchange
        exchange._count_workers = lambda: WORKERS  # so that a packet's weight does not depend on who is alive
        rank, generation = exchange.me
        for _ in range(steps):
            self.model.weight.data[:, generation * WORKERS + rank] += WORKERS
            exchange.step()

    def count_until_killed(self, steps, seconds):
        """Take `steps` steps, then let SIGALRM kill the process during a later one. At most 50 more steps are taken."""
        self.count(steps)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.setitimer(signal.ITIMER_REAL, seconds)
        self.count(50)
        signal.pause()

    def cells(self):
        return self.exchange.base.view(BLOCKS, CELLS, GROUP).numpy()

    def made(self):
        view = self.exchange.view
        return {member: view.status(member).process_steps for member in view.all_members()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.in_ci("2")
def test_updates_apply_exactly_once_when_senders_are_killed_at_random(team, seed):
    generator = random.Random(seed)
    job = team("async_diloco", WORKERS, {"period": 1}, worker=Counter, model=Cells)
    job.ask("start")
    job.ask("count", 1)
    for rank in generator.sample(range(WORKERS), 3):
        victim = job.workers[rank]
        stopped, *others = generator.sample([one for one in job.workers if one is not victim], WORKERS - 1)
        stopped.signal(signal.SIGSTOP)  # it must then get the victim's last packets from the other workers
        victim.begin("count_until_killed", generator.randrange(10, 40), generator.uniform(0.001, 0.005))
        for other in others:
            other.begin("count", generator.randrange(20, 40))
        answers(others)
        victim.runner.join(PATIENCE_S)
        assert victim.runner.exitcode == -signal.SIGALRM
        new = job.workers[rank] = job.run(rank)
        new.answer()
        new.begin("start")
        for other in 10 * others:
            other.ask("count", 1)
        until(lambda: [other.ask("answer_messages") for other in others] and new.answered())  # noqa: B023
        assert new.answer() is True
        stopped.signal(signal.SIGCONT)
        job.ask("count", 5)
    made = job.workers[0].ask("made")
    job.last(job.ask("close", PATIENCE_S))
    cells, *others = job.ask("cells")
    assert all(np.array_equal(cells, other) for other in others)
    for (rank, generation), steps in made.items():
        added = cells[:, generation * WORKERS + rank]
        killed = (rank, generation + 1) in made
        assert np.array_equal(added, np.round(added))
        assert added.max() <= steps and added.min() >= (1 if killed else steps)
