"""`balanced_sync` on simulated GPUs. The clock advances only while a host waits, so hosts are infinitely fast."""

import pytest
import torch
from support.workers import Team
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import gosgd
from benchmarks.common import simulated_gpu

SAMPLES, LARGEST_PASS = 60, 16
NEED_VALUES = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}


class Clock:
    def __init__(self, log):
        self._log, self._now = log, 0.0

    def monotonic(self):
        return self._now

    def sleep(self, seconds):
        if seconds:
            self._log.append("wait")
            self._now += seconds + 1e-9


class ReadsOfValues(TorchDispatchMode):
    """Logs the operations for which a host would wait for its GPU, such as `item` and `nonzero`."""

    def __init__(self, log):
        super().__init__()
        self._log = log

    @classmethod
    def _should_skip_dynamo(cls):
        return False  # importing it takes seconds

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if NEED_VALUES & {*function.tags}:
            self._log.append("read")
        return function(*args, **kwargs or {})


class GpuWorker:
    def __init__(self, method, rank, options):
        self.rank, self.log = rank, []
        simulated_gpu.time = Clock(self.log)
        self.gpu = simulated_gpu.SimulatedGpu()
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        with self.gpu.in_use():
            self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.exchange.start()

    def train(self, steps, sample_s, reads_loss=False):
        """Return the part and the log of the last step."""

        def backward(part):
            samples = part.samples.stop - part.samples.start
            self.log.append("pass")
            self.gpu.launch(samples * sample_s[self.rank])
            loss = self.model(torch.randn(samples, 4)).square().mean()
            loss.backward()
            if reads_loss:
                loss.item()

        for _ in range(steps):
            self.log.clear()
            with ReadsOfValues(self.log):
                self.exchange.compute_gradient(backward, SAMPLES, largest_pass=LARGEST_PASS, smallest_pass=2)
                self.optimizer.step()
            self.gpu.launch(0.5)  # the optimizer, which is still running when the next step begins
        return self.exchange.stats()["part"], self.log


@pytest.fixture(scope="module")
def team():
    made = Team("balanced_sync", 2, {"silence_s": 300}, worker=GpuWorker)
    yield made
    made.end()


def test_batch_split_follows_gpu_time_despite_async_launches(team):
    assert [part for part, _ in team.ask("train", 6, [0.01, 0.02])] == [40, 20]
    assert [part for part, _ in team.ask("train", 3, [0.05, 0.01])] == [10, 50]


def test_host_syncs_once_per_step_not_between_micro_batches(team):
    assert team.ask("train", 6, [0.01, 0.02]) == [(40, ["pass"] * 3 + ["wait"]), (20, ["pass"] * 2 + ["wait"])]
    assert team.ask("train", 1, [0.01, 0.02], True)[1] == (20, ["pass", "read"] * 2 + ["wait"])
