"""Workers on a GPU reach the parameter server through pinned memory, and train on while it handles their push."""

import signal

import numpy as np
import pytest
import torch
from support.device_workers import GpuWorker
from support.remote_objects import RemoteError, until
from support.workers import Worker

pytestmark = pytest.mark.gpu

OPTIONS = {"n_push": 2, "n_fetch": 6}


class StoppableWorker(GpuWorker):
    is_stopping = False

    def start(self, steps=0):
        return self.exchange.start(steps, lambda: self.is_stopping)

    def central(self):
        return self.exchange.central().double().numpy()

    def is_pinned(self):
        return until(self.exchange.client.buffer.is_pinned)

    def finish_on_gpu(self):
        torch.cuda.synchronize()

    def stop_and_save(self):
        self.is_stopping = True
        return self.exchange.state_dict()["updates"].double().cpu().numpy()

    def abandon(self):
        self.exchange.abandon()


def started(team, options=OPTIONS, method="downpour", worker=StoppableWorker):
    """Return a job and its first worker. The second takes no steps, so the results are deterministic."""
    job = team(method, 2, options, kind="batch_norm", worker=worker)
    job.ask("start")
    return job, job.workers[0]


@pytest.mark.parametrize(("method", "options"), [("downpour", OPTIONS), ("easgd", {"mode": "async", "tau": 2})])
def test_requests_use_pinned_memory_and_give_the_weights_of_the_cpu(team, stand_in_log, method, options):
    results = []
    for kind in (Worker, StoppableWorker):
        _, worker = started(team, options, method, kind)
        assert kind is Worker or worker.ask("is_pinned")
        worker.ask("steps", 16, 0.1)
        results.append((worker.ask("central"), worker.ask("vector"), worker.ask("stats")["sent_bytes"]))
    for on_cpu, on_gpu in zip(*results, strict=True):
        np.testing.assert_allclose(on_gpu, on_cpu, rtol=0, atol=1e-5)
    assert not stand_in_log.events("race")


def test_training_goes_on_during_a_push_which_survives_a_restart_of_the_server(team):
    job, worker = started(team)
    initial = worker.ask("vector")
    job.server.signal(signal.SIGSTOP)
    worker.ask("steps", 2, 0.1)
    pushed = worker.ask("vector")
    worker.ask("steps", 1, 0.1)
    worker.ask("finish_on_gpu")
    assert worker.ask("stats")["pushes"] == 0
    job.server.kill()
    job.serve()
    np.testing.assert_allclose(worker.ask("central")[:48], (initial + pushed)[:48] / 2, atol=1e-6)
    assert worker.ask("stats")["pushes"] == 1


def test_a_push_that_a_stop_cancels_goes_into_the_checkpoint(team):
    job, worker = started(team)
    initial = worker.ask("vector")
    job.server.signal(signal.SIGSTOP)
    worker.ask("steps", 3, 0.1)
    np.testing.assert_allclose(worker.ask("stop_and_save")[:48], (worker.ask("vector") - initial)[:48], atol=1e-6)


def test_a_worker_can_leave_during_a_push(team):
    job, worker = started(team)
    job.server.signal(signal.SIGSTOP)
    worker.ask("steps", 2, 0.1)
    worker.ask("abandon")
    job.server.signal(signal.SIGCONT)
    assert job.workers[1].ask("steps", 6, 0.1) == 6


def test_the_loss_of_the_server_during_a_push_stops_the_worker(team):
    job, worker = started(team, OPTIONS | {"server_loss": "stop"})
    job.server.kill()
    with pytest.raises(RemoteError, match="lost the parameter server during a 'flush' request"):
        worker.ask("steps", 4, 0.1)
