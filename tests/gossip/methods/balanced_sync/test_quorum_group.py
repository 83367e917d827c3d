"""An aborted process group blocks neither training nor process exit."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from support.remote_objects import PATIENCE_S

from gosgd.gossip.methods.balanced_sync.communicator import nccl_options

STUCK = """
import threading
import torch
from gosgd.gossip.methods.balanced_sync.group import QuorumGroup

records = {}

class Peers:
    def check(self):
        pass

    def swap_records(self, own):
        records.update(own)
        return {key: value for key, value in dict(records).items() if key not in own}

groups = [QuorumGroup(rank, 2, Peers(), timeout_s=3600) for rank in range(2)]
threads = [threading.Thread(target=group.connect, args=("127.0.0.1", torch.device("cpu"))) for group in groups]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
groups[0].begin_sum(torch.ones(3))
groups[0]._listeners = []  # as if gloo had missed the end of the connection, which it does in the middle of a message
groups[0].close()
print("closed")
"""


@pytest.mark.slow
def test_stuck_gloo_collective_does_not_block_close_or_exit():
    done = subprocess.run([sys.executable, "-c", STUCK], capture_output=True, text=True, timeout=PATIENCE_S)
    assert (done.returncode, done.stdout) == (0, "closed\n"), done.stderr


def new_options():
    """A build of torch for CPUs lacks the class of NCCL's options."""
    if dist.is_nccl_available():
        return dist.ProcessGroupNCCL.Options()
    config = SimpleNamespace(blocking=1, cga_cluster_size=0, min_ctas=0, max_ctas=0)
    return SimpleNamespace(is_high_priority_stream=False, config=config)


def test_user_nccl_options_are_copied_but_forced_non_blocking():
    given = new_options()
    given.is_high_priority_stream, given.config.max_ctas, given.config.blocking = True, 8, 1
    taken = nccl_options(new_options(), given)
    assert (taken.is_high_priority_stream, taken.config.max_ctas, taken.config.blocking) == (True, 8, 0)
    assert given.config.blocking == 1
    assert not nccl_options(new_options(), dist.ProcessGroupGloo._Options()).is_high_priority_stream
