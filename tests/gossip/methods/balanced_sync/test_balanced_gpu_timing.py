"""`balanced_sync` on emulated GPUs whose kernels take longer than their launches."""

import os

import pytest
import torch
from support.gpus import Log
from support.workers import Team
from torch import nn

import gosgd

pytestmark = pytest.mark.gpu(devices=2, only="stand-in")

SAMPLES, LARGEST_PASS = 60, 16


class GpuWorker:
    def __init__(self, method, rank, options, folder):
        torch.cuda.set_device(rank)
        self.rank, self.log = rank, Log(folder / f"{rank}.log")
        os.environ["STANDIN_LOG"] = str(self.log.path)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).cuda()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.exchange.start()

    def train(self, steps, sample_s, reads_loss=False):
        """Return the worker's share of the last batch, and its host sync count before each micro-batch and after."""

        def backward(part):
            samples = part.samples.stop - part.samples.start
            syncs.append(len(self.log.events("sync")))
            torch.cuda._sleep(int(1e9 * samples * sample_s[self.rank]))
            loss = self.model(torch.randn(samples, 4, device="cuda")).square().mean()
            loss.backward()
            if reads_loss:
                loss.item()

        for _ in range(steps):
            syncs = []
            self.log.clear()
            # Simulates the previous optimizer step, which must not count as this step's compute time.
            torch.cuda._sleep(2 * 10**8)
            self.exchange.compute_gradient(backward, SAMPLES, largest_pass=LARGEST_PASS, smallest_pass=2)
            self.optimizer.step()
        return self.exchange.stats()["part"], [*syncs, len(self.log.events("sync"))]


@pytest.fixture
def team(tmp_path):
    made = Team("balanced_sync", 2, {"silence_s": 300}, worker=GpuWorker, folder=tmp_path)
    yield made
    made.end()


def test_batch_split_follows_gpu_time_despite_async_launches(team):
    assert [part for part, _ in team.ask("train", 6, [0.005, 0.01])] == [40, 20]
    assert [part for part, _ in team.ask("train", 3, [0.025, 0.005])] == [10, 50]


def test_host_syncs_once_per_step_not_between_micro_batches(team):
    assert team.ask("train", 6, [0.005, 0.01]) == [(40, [0, 0, 0, 1]), (20, [0, 0, 1])]
    assert team.ask("train", 1, [0.005, 0.01], True)[1] == (20, [0, 1, 3])
