"""An aborted process group blocks neither training nor process exit."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from support.remote_objects import PATIENCE_S

from gosgd.gossip.methods.balanced_sync.communicator import nccl_options

CONNECTED = """
import sys
import threading
import torch
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError, QuorumGroup

records = {}

class Peers:
    def check(self):
        pass

    def swap_records(self, own):
        records.update(own)
        return {key: value for key, value in dict(records).items() if key not in own}

groups = [QuorumGroup(rank, 2, Peers(), timeout_s=3600) for rank in range(2)]
devices = [torch.device(name) for name in sys.argv[1:]]
threads = [threading.Thread(target=group.connect, args=("127.0.0.1", device)) for group, device in zip(groups, devices)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
"""
STUCK = """
groups[0].begin_sum(torch.ones(3))
groups[0]._listeners = []  # as if gloo had missed the end of the connection, which it does in the middle of a message
groups[0].close()
print("closed")
"""
ABORTED = """
groups[0].nccl.backend.abort()
wait = groups[0].begin_sum(torch.ones(3, device=devices[0]))
try:
    wait()
except GroupBrokenError as error:
    print(error)
for group in groups:
    group.close()
"""
UNCONNECTED = """
import os
import torch
import torch.distributed as dist
from gosgd.gossip.methods.balanced_sync.communicator import Communicator

store = dist.HashStore()
communicator = Communicator(store, 0, 2, torch.device("cuda", 3), 3600, None, lambda: False)
print(communicator.backend.bound_device_id, store.list_keys(), flush=True)
os._exit(0)  # the backend's destructor needs a GPU driver
"""


def output_of(program, *arguments):
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_stuck_gloo_collective_does_not_block_close_or_exit():
    assert output_of(CONNECTED + STUCK, "cpu", "cpu") == "closed\n"


@pytest.mark.gpu(devices=2)
def test_launch_on_an_aborted_communicator_fails_in_the_wait_instead_of_the_backward_hook():
    assert "NCCL communicator was aborted" in output_of(CONNECTED + ABORTED, "cuda:0", "cuda:1")


@pytest.mark.skipif(
    getattr(dist, "ProcessGroupNCCL2", False) is not getattr(dist, "ProcessGroupNCCL", None),
    reason="needs a CUDA build of torch 2.16 or later",
)
def test_rewritten_nccl_group_is_bound_to_the_workers_gpu_and_does_not_connect_in_its_constructor():
    assert output_of(UNCONNECTED) == "cuda:3 []\n"


def new_options():
    """Return NCCL process group options, or a fake on CPU builds of torch, which lack the class."""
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


def test_the_encryption_key_of_a_script_reaches_nccl():
    if not hasattr(given := new_options(), "encryption_psk"):
        pytest.skip("this build of torch cannot encrypt")
    given.encryption_psk = "k" * 64
    assert nccl_options(new_options(), given).encryption_psk == "k" * 64
