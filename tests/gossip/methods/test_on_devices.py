"""GPU runs, with asynchronous events and IPC buffers, match the product of their recorded mixing matrices."""

import numpy as np
import pytest
from support.device_workers import GpuWorker, OverlappingWorker
from support.remote_objects import until
from support.workers import replayed

from gosgd.gossip.communication.queue.mass import TOTAL_MASS

pytestmark = pytest.mark.gpu

METHODS = {
    "none": {},
    "fully_sync": {},
    "persyn": {"tau": 3},
    "easgd": {"tau": 2},
    "gosgd": {"rho": 0.5},
    "downpour": {"n_fetch": 2, "n_push": 2},
    "matrix": {"schedule": "support.schedules:ring_and_center"},
}


@pytest.mark.parametrize("worker", [GpuWorker, OverlappingWorker])
def test_gosgd_on_gpu_matches_trace_replay_and_conserves_push_sum_mass(team, tmp_path, stand_in_log, worker):
    """A torn snapshot or a merge that is counted twice would change the final weights."""
    job = team("gosgd", 3, {"rho": 0.7}, kind="batch_norm", spread=1.0, trace=tmp_path, worker=worker)
    job.ask("start")
    for _ in range(8):  # keeps the workers within five steps of each other
        job.ask("steps", 5, 0.1)
    last = job.last(job.ask("close"))
    replay = replayed(tmp_path)
    assert replay.moves["update"] == 120
    assert replay.moves["merge"] > 10
    assert max(one.relative for one in replay.deviations) <= 1e-5
    np.testing.assert_allclose(replay.state[f"{job.workers.index(last)}.0"], last.ask("vector"), rtol=1e-5, atol=1e-6)
    ledger = job.audit()
    assert (ledger.balanced, ledger.in_flight) == (True, 0)
    assert last.ask("mass") == TOTAL_MASS
    assert not stand_in_log.events("race")


def test_killed_gpu_worker_rejoins_and_run_matches_trace_replay(team, tmp_path):
    job = team("gosgd", 3, {"rho": 0.7}, spread=1.0, trace=tmp_path, worker=GpuWorker)
    job.ask("start")
    job.ask("steps", 20, 0.1)
    job.workers[1].begin("steps", 10**6, 0.1)
    job.workers[0].ask("steps", 20, 0.1)
    job.workers[1].kill()
    job.workers[1] = job.run(1)
    job.workers[1].answer()
    job.workers[1].begin("start")
    until(lambda: job.workers[0].ask("steps", 1, 0.1) and job.workers[1].answered())
    assert job.workers[1].answer() is True
    job.ask("steps", 20, 0.1)
    job.last(job.ask("close"))
    assert job.audit().balanced
    assert max(one.relative for one in replayed(tmp_path).deviations) <= 1e-5


@pytest.mark.parametrize("compress", ["bfloat16", "int8", "modulo"])
def test_quantized_messages_in_gpu_buffers_reach_consensus(team, compress):
    job = team("gosgd", 2, {"rho": 1.0, "compress": compress}, worker=GpuWorker)
    job.ask("start")
    job.ask("perturb")
    for _ in range(40):
        job.ask("steps", 5, 0.0)
    apart = np.subtract(*job.vectors())
    assert np.linalg.norm(apart) < 0.1
    job.ask("close")


@pytest.mark.parametrize("name", METHODS)
def test_every_method_on_gpu_matches_cpu_trace_replay(team, tmp_path, name):
    """The replay runs on the CPU, so this also compares GPU results with CPU results."""
    job = team(name, 3, METHODS[name], kind="batch_norm", spread=1.0, trace=tmp_path, worker=GpuWorker)
    job.ask("start")
    job.ask("steps", 20, 0.1)
    job.ask("close")
    assert max(one.relative for one in replayed(tmp_path).deviations) <= 1e-5


def test_messages_use_gpu_memory_when_ipc_is_available(team):
    job = team("gosgd", 2, {"rho": 1.0}, worker=GpuWorker)
    job.ask("start")
    assert job.ask("in_device_memory") == [True, True]
    job.ask("steps", 5, 0.1)
    job.ask("close")
