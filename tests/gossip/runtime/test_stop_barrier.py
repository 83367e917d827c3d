"""Workers of a collective method stop after the same step, whichever of them receives the signal."""

import shutil
import threading
import time

import pytest
import torch
from support.remote_objects import PATIENCE_S, until
from torch._C._distributed_c10d import FileStore

from gosgd.gossip.runtime.lifecycle.stop_barrier import StopBarrier


@pytest.fixture
def barriers(tmp_path):
    """Yield the stop barriers of three workers in this process."""
    made = [StopBarrier(FileStore(str(tmp_path / "store")), rank, 3, 100.0) for rank in range(3)]
    yield made
    for barrier in made:
        barrier.close()


@pytest.mark.parametrize("seed", range(5))
def test_all_workers_stop_after_the_same_step(barriers, seed):
    """Every fourth step has a collective, which no worker can pass until all others have reached it."""
    generator = torch.Generator().manual_seed(seed)
    pauses = torch.rand(3, 4000, generator=generator).mul(0.004).tolist()
    asked = int(torch.randint(3, (1,), generator=generator))
    meeting = threading.Barrier(3)
    ended = [-1] * 3

    def work(rank: int) -> None:
        barrier, step = barriers[rank], 0
        while True:
            if rank == asked and step >= 11:
                barrier.request()
            if not barrier.begin(step + 1):
                break
            time.sleep(pauses[rank][step])
            step += 1
            if step % 4 == 0:
                meeting.wait()
        ended[rank] = step

    threads = [threading.Thread(target=work, args=(rank,)) for rank in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len({*ended}) == 1
    assert ended[0] >= 11


def test_workers_stop_after_highest_step_that_any_worker_has_started(barriers):
    assert barriers[1].begin(5)
    barriers[0].request()
    assert [barriers[0].begin(step) for step in (4, 5, 6)] == [True, True, False]
    until(lambda: barriers[1].requested)
    assert not barriers[1].begin(6)


def test_barrier_times_out_when_peers_do_not_respond(tmp_path):
    alone = StopBarrier(FileStore(str(tmp_path / "store")), 0, 2, 0.1)
    alone.request()
    with pytest.raises(TimeoutError, match=r"the other workers did not publish their current step within 0\.1 s"):
        alone.begin(1)


def test_a_worker_stops_by_itself_if_the_store_was_removed(tmp_path):
    """systemd removes the files in shared memory when a user's last login session ends."""
    (tmp_path / "job").mkdir()
    barrier = StopBarrier(FileStore(str(tmp_path / "job" / "store")), 0, 2, 1.0)
    assert barrier.begin(1)
    shutil.rmtree(tmp_path / "job")
    request = threading.Thread(target=barrier.request, daemon=True)
    request.start()
    request.join(PATIENCE_S)
    assert not request.is_alive()
    assert not barrier.begin(2)
    barrier.close()
