"""Message buffers in simulated GPU memory across hosts, and the encoding of worker addresses."""

import sys

import pytest
import torch
from support.device_members import FileIpc
from support.hosts import KEY, why_no_nixl
from support.remote_objects import until
from support.two_hosts import D, await_each_other, carry, meet, two_hosts

from gosgd.gossip.communication.membership.control_block import ON_GPU, WorkerId
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.cuda_driver import DriverError
from gosgd.gossip.communication.transports.remote.nixl import Agent, LinkError, has_rdma
from gosgd.gossip.communication.transports.remote.state_updates import Codec, StateUpdate, WorkerAddress
from gosgd.gossip.compression.loading import Compression

pytestmark = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())


@pytest.fixture
def hosts(monkeypatch):
    """Yield a function that creates the transport of a worker in a two-host job."""
    monkeypatch.setenv("UCX_TLS", "tcp")
    with two_hosts() as enter:
        yield enter


def ipc(directory):
    return FileIpc()


def in_host_memory(member):
    return sorted(path.name for path in member.directory.path.glob("*.slot-*"))


def test_gpu_to_gpu_message_bypasses_host_memory(hosts):
    here, there = hosts(0, ipc=ipc), hosts(1, ipc=ipc)
    meet(here, there)
    vector, word = carry(here, there, 3.0)
    assert vector.tolist() == [3.0] * D
    assert word & ON_GPU
    assert not in_host_memory(here) + in_host_memory(there)


def test_gpu_to_gpu_message_supports_reduced_precision(hosts):
    here, there = (hosts(rank, ipc=ipc, compression=Compression("bfloat16")) for rank in range(2))
    meet(here, there)
    vector, _ = carry(here, there, 3)
    assert (vector.dtype, vector.tolist()) == (torch.uint8, [3] * 2 * D)


def test_message_is_delivered_after_buffer_pool_grows(hosts):
    here, there = hosts(0, ipc=ipc, slots=1), hosts(1, ipc=ipc)
    meet(here, there)
    here.grow()
    here._allocator_thread.join()
    assert here.slots() == 2
    assert carry(here, there, 5.0)[0].tolist() == [5.0] * D


def test_worker_without_gpu_ipc_makes_all_fall_back_to_host_memory(hosts):
    here, there = hosts(0, ipc=ipc), hosts(1)
    meet(here, there)
    assert carry(here, there, 2.0)[0].tolist() == [2.0] * D
    assert carry(there, here, 4.0)[0].tolist() == [4.0] * D
    assert not here.in_gpu_memory and not there.in_gpu_memory


def test_gpu_registration_failure_falls_back_to_host_memory(hosts, caplog, monkeypatch):
    def register(agent, *tensors):
        if not refused:
            refused.append(tensors)
            raise LinkError("no such memory")
        really(agent, *tensors)

    refused, really = [], Agent.register
    monkeypatch.setattr(Agent, "register", register)
    here, there = hosts(0, ipc=ipc), hosts(1, ipc=ipc)
    assert (
        "worker 0: cannot receive from other hosts directly into GPU memory, so messages go through host memory:"
        " no such memory"
    ) in caplog.text
    meet(here, there)
    assert not carry(here, there, 2.0)[1] & ON_GPU
    assert not carry(there, here, 2.0)[1] & ON_GPU


def test_gpu_oom_falls_back_to_host_memory(hosts):
    class Full(FileIpc):
        def make(self, elements, dtype):
            if elements == D:
                raise DriverError(2, "cuMemCreate: CUDA_ERROR_OUT_OF_MEMORY")
            return super().make(elements, dtype)

    here, there = hosts(0, ipc=lambda directory: Full()), hosts(1, ipc=ipc)
    meet(here, there)
    assert carry(here, there, 2.0)[0].tolist() == [2.0] * D
    assert not here.in_gpu_memory and not there.in_gpu_memory


def test_insufficient_shared_memory_raises_and_releases_rank(hosts, monkeypatch):
    def full(path, elements, dtype, create=False):
        raise ValueError("shared memory: got 0 bytes")

    with monkeypatch.context() as patch, pytest.raises(ValueError, match="shared memory: got 0 bytes"):
        patch.setattr("gosgd.gossip.communication.transports.slot_storage.map_tensor", full)
        hosts(0)
    assert hosts(0, generation=1).me == WorkerId(0, 1)


@pytest.mark.parametrize("shared", [True, False], ids=["GPU", "no GPU"])
def test_workers_find_each_other_through_the_store(hosts, shared):
    store = torch.distributed.HashStore()
    jobs = [Hosts(store, KEY, "job", ((0,), (1,)), (rank,)) for rank in range(2)]
    here, there = (hosts(rank, hosts=job, ipc=ipc if shared else None) for rank, job in enumerate(jobs))
    for one in (here, there):
        one.appear()
    await_each_other(here, there)
    vector, word = carry(here, there, 6.0)
    assert (vector.tolist(), bool(word & ON_GPU)) == ([6.0] * D, shared)


def test_corrupt_address_in_store_does_not_stop_peer_discovery(hosts, monkeypatch, caplog):
    """Any client of the rendezvous store can write a corrupt address to it."""
    monkeypatch.setattr("gosgd.gossip.communication.transports.remote.registrar._RECORD_TIMEOUT_S", 0.2)
    store = torch.distributed.HashStore()
    store.add("job/lives/0", 1)
    store.set("job/member/0", "nonsense")
    job = Hosts(store, KEY, "job", ((0,), (1,)), (0,))
    there = hosts(1, hosts=job)
    there.appear()
    until(lambda: "cannot connect to worker 0, because its published address" in caplog.text)
    assert there._registrar.is_alive(), "a later worker is still found"


def test_nixl_import_failure_suggests_matching_cuda_build(monkeypatch):
    monkeypatch.setitem(sys.modules, "nixl._api", None)
    with pytest.raises(ValueError, match=r"nixl cannot be imported .*; install a build for torch's CUDA"):
        Agent("nobody")


def test_codec_round_trips_addresses_and_state_updates():
    codec = Codec(KEY)
    address = WorkerAddress(WorkerId(2, 1), b"\0how", 9, {0: 10, 1 | ON_GPU: 11}, 12, 3, 4)
    update = StateUpdate(WorkerId(2, 1), 1 << 63, 5, True, False, {0: 1, 7: (1 << 64) - 1})
    assert codec.decode(codec.encode_address(address)) == address
    assert codec.decode(codec.encode_update(update)) == update


@pytest.mark.parametrize(("state", "up"), [("4: ACTIVE\n", True), ("1: DOWN\n", False)])
def test_rdma_is_detected_only_when_a_port_is_active(tmp_path, state, up):
    assert not has_rdma(tmp_path)
    port = tmp_path / "mlx5_0" / "ports" / "1"
    port.mkdir(parents=True)
    (port / "state").write_text(state)
    assert has_rdma(tmp_path) == up
