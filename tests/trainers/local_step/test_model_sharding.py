"""The process groups of sharded workers have the backend and timeout of the job's default group."""

import contextlib

from support.remote_objects import answers, ask_all, in_new_process, reaped
from support.sharded_groups import SHARDS, Process

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import COLLECTIVE_TIMEOUT_S, SHM_DIR_ENV


@contextlib.contextmanager
def processes_of(workers):
    """Start the processes of a sharded job on this host, and yield them."""
    directory = ShmDirectory.create(workers, workers)
    job = {SHM_DIR_ENV: str(directory.path), "WORLD_SIZE": str(workers * SHARDS)}
    try:
        with reaped([]) as processes:
            for rank in range(workers * SHARDS):
                processes.append(in_new_process(Process, RANK=str(rank), LOCAL_RANK=str(rank), **job))
            answers(processes)
            yield processes
    finally:
        directory.remove()


def test_all_process_groups_inherit_collective_timeout():
    with processes_of(workers=2) as processes:
        ask_all(processes, "build", True)
        found = ask_all(processes, "ranks_and_time_limits")
    expected = [([0, 1], [0, 2]), ([0, 1], [1, 3]), ([2, 3], [0, 2]), ([2, 3], [1, 3])]
    assert found == [[(worker, COLLECTIVE_TIMEOUT_S), (shard, COLLECTIVE_TIMEOUT_S)] for worker, shard in expected]


def test_worker_spanning_all_ranks_reuses_default_process_group():
    """On a CUDA host, `init_device_mesh` would create a new group, with NCCL in torch 2.10 (see device_mesh.py).

    That would fail, because NCCL rejects processes that share a GPU, which is why the job has chosen gloo.
    """
    with processes_of(workers=1) as processes:
        ask_all(processes, "build", False, True)
        assert ask_all(processes, "uses_default_group") == [True, True]
