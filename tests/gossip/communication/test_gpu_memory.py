"""Messages in GPU memory: the initial check, the fallback to host memory, and cleanup after a worker failure."""

import ctypes
import logging

import pytest
import torch
from support.device_members import FileIpc, OnGpu
from support.push_sum import push_sum, receive, remove_dead
from support.remote_objects import in_new_process, until

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ON_GPU, State, WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.transports.base import SlotLostError
from gosgd.gossip.communication.transports.cuda_driver import DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc, as_tensor, get_cuda_ipc
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.compression.loading import Compression

D = 64


@pytest.fixture
def directory():
    made = ShmDirectory.create(4, 2)
    yield made
    made.remove()


def enter(directory, rank, ipc=FileIpc, slots=2, **options):
    """Return the transport of a worker that is visible to its peers but has no message buffers yet."""
    spec = VectorSpec(D, slots=slots, **options)
    made = SharedMemory(directory, rank, spec, ipc=ipc and ipc(directory.path))
    made.appear()
    return made


def started(*members):
    """Make the workers allocate their message buffers and map each other's, and return the workers."""
    for member in members:
        member.reserve()
    for one in members:
        for other in members:
            if one is not other:
                one.map_slots(other.me)
    return members


def barred(folder):
    return FileIpc(folder, barred=True)


def corrupt(folder):
    return FileIpc(folder, corrupt=True)


def slot_files(directory, kind):
    return sorted(path.name for path in directory.path.glob(f"*.{kind}-*"))


def send(sender, receiver, value, slot=0, exact=False):
    """Write a message filled with `value`, and return the receiver's view of it."""
    word = sender.slot_word(slot, exact, receiver.me)
    sender.slot(sender.me, word).fill_(value)
    return receiver.slot(sender.me, word)


class Elsewhere:
    """A worker that runs in a separate process."""

    def __init__(self, path: str, rank: int) -> None:
        self.transport = enter(ShmDirectory.open(path), rank)
        self.transport.reserve()

    def write(self, word: int, value: float) -> None:
        self.transport.slot(self.transport.me, word).fill_(value)


def test_message_is_read_directly_from_sender_gpu_memory(directory):
    here, there = started(enter(directory, 0), enter(directory, 1))
    assert here.in_gpu_memory and there.in_gpu_memory
    assert here.slot_word(1, False, there.me) & ON_GPU
    assert send(here, there, 3.0, slot=1).tolist() == [3.0] * D
    assert not slot_files(directory, "slot"), "nothing lies in host memory"
    assert all(file.stat().st_mode & 0o077 == 0 for file in directory.path.glob("*.ipc-*")), "handles are private"


@pytest.mark.parametrize("first", [FileIpc, barred, corrupt])
@pytest.mark.parametrize(
    ("second", "reason"),
    [(barred, "no way there"), (corrupt, "the data read back differs from the data written")],
    ids=["not mapped", "wrong data"],
)
def test_ipc_failure_on_one_worker_makes_all_fall_back_to_host_memory(directory, caplog, first, second, reason):
    here, there, beside = started(enter(directory, 0, first), enter(directory, 1, second), enter(directory, 2))
    assert not any(one.in_gpu_memory for one in (here, there, beside))
    assert not slot_files(directory, "ipc")
    assert send(here, there, 2.0).tolist() == send(there, beside, 2.0).tolist() == [2.0] * D
    said = [record.getMessage() for record in caplog.records]
    assert said == [f"worker 1: cannot read the GPU memory of worker 0, messages go through host memory: {reason}"]


def test_worker_without_gpu_ipc_makes_all_fall_back_to_host_memory(directory):
    here, plain = started(enter(directory, 0), enter(directory, 1, ipc=None))
    assert not here.in_gpu_memory
    assert send(here, plain, 2.0)[0] == send(plain, here, 2.0)[0] == 2


def full():
    raise OSError(28, "No space left on device")


def write(slot, message_id):
    slot.fill_(4.0)


def test_late_worker_without_gpu_ipc_receives_via_new_host_buffers(directory, monkeypatch):
    """Host buffers are allocated in the background, so a training step neither waits for them nor fails with them."""
    here, there = started(enter(directory, 0), enter(directory, 1))
    late = enter(directory, 2, ipc=None)
    worker = push_sum(here, TOTAL_MASS // 2, write)
    here.words[1] = late.words[1] = State.ACTIVE
    worker.discover()
    peer = next(peer for peer in worker.queue.peers if peer.member == late.me)
    with monkeypatch.context() as patch:
        patch.setattr(here._host_slots, "add", full)
        assert not worker.push(peer, 1, 1)
        here._allocator_thread.join()
    assert (worker.mass, worker.queue.counters.skipped_no_slot) == (TOTAL_MASS // 2, 1), "training goes on without it"
    here._full_storages.clear()
    until(lambda: worker.push(peer, 1, 1))
    assert late.slot(here.me, here.slot_word(peer.pending[0].slot, False, late.me)).tolist() == [4.0] * D
    assert here.slot_word(0, False, there.me) & ON_GPU, "the others still read GPU memory"


def test_peer_gpu_buffers_are_mapped_on_connect_and_later_buffers_on_first_read(directory):
    here, there = started(enter(directory, 0), enter(directory, 1))
    assert there._gpu._ipc.mapped == 2
    here.grow()
    here._allocator_thread.join()
    assert send(here, there, 5.0, slot=2)[0] == 5
    assert there._gpu._ipc.mapped == 3
    there.discard(here.me)
    assert there._gpu._ipc.mapped == 0
    assert not list(directory.path.glob("0-0.ipc-*"))


def test_dead_worker_buffer_is_readable_only_if_already_mapped(directory):
    here = enter(directory, 0)
    there = in_new_process(Elsewhere, str(directory.path), 1)
    there.answer()
    started(here)
    here.map_slots(WorkerId(1, 0))
    word = here.slot_word(0, False, WorkerId(1, 0))
    there.ask("write", word, 4.0)
    there.kill()
    assert here.slot(WorkerId(1, 0), word).tolist() == [4.0] * D
    later = enter(directory, 2)
    with pytest.raises(SlotLostError):
        later.slot(WorkerId(1, 0), word)
    started(later)
    assert later.in_gpu_memory, "a dead worker need not be read"


@pytest.mark.gpu
@pytest.mark.parametrize("first", ["memory", "all"])
def test_joining_worker_recovers_push_sum_mass_of_unreadable_message_from_dead_sender(first):
    """Without the recovery, the mass of the message would stay in flight forever."""
    job = OnGpu(1, capacity=2)
    try:
        (here,), late = job.found(), job.join(1)
        here.ask("discover")
        assert here.ask("push", 1)
        if first == "memory":  # an exiting process releases its GPU memory before its liveness lock
            for handle in job.directory.path.glob("0-0.ipc-*"):
                handle.unlink()
            late.ask("discover")
            assert late.ask("poll") == 0
        job.kill(0)
        late.ask("discover")
        until(lambda: late.ask("remove_dead") or late.ask("mass"))
        assert (late.ask("mass"), late.ask("state")) == (TOTAL_MASS // 2, State.JOINING), "it has no weights yet"
        ledger = job.ledger()
        assert (ledger.balanced, ledger.in_flight) == (True, 0)
    finally:
        job.end()


def test_bfloat16_message_round_trips_through_gpu_memory(directory):
    here, there = started(*(enter(directory, rank, compression=Compression("bfloat16")) for rank in range(2)))
    found = send(here, there, 3)
    assert (found.dtype, found.tolist()) == (torch.uint8, [3] * 2 * D)
    assert send(here, there, 1.5, exact=True).dtype == torch.float32


class Small(FileIpc):
    """Fake GPU memory that fits only the test pattern of the initial check and `room` message buffers."""

    room = 0

    def make(self, elements, dtype):
        if elements == D and self.made > self.room:
            raise DriverError(2, "cuMemAlloc_v2: CUDA_ERROR_OUT_OF_MEMORY")
        return super().make(elements, dtype)


@pytest.mark.parametrize(("room", "slots"), [(9, 4), (3, 2), (2, 2), (1, 1), (0, 0)])
def test_gpu_oom_reduces_buffer_count_then_falls_back_to_host_memory(directory, room, slots):
    here = enter(directory, 0, type("Full", (Small,), {"room": room}), slots=4)
    here.reserve()
    assert here.slots() == (slots or 4)
    assert here.in_gpu_memory == bool(slots)
    assert here._gpu._ipc.made == 1 + slots, "what is not used is freed"


def test_gpu_oom_stops_buffer_pool_growth_and_warns_once(directory, caplog):
    here = enter(directory, 0, type("Full", (Small,), {"room": 1}), slots=1)
    here.reserve()
    for _ in range(3):
        here.grow()
        here._allocator_thread.join()
    assert here.slots() == 1
    assert caplog.text.count("another message buffer, so messages are skipped") == 1


def test_gpu_memory_is_freed_when_the_last_worker_has_left(directory):
    """Without this, each new exchange in a process would leak four vectors. No process may still map freed memory."""
    here, there = started(enter(directory, 0), enter(directory, 1))
    here.close()
    assert here._gpu._ipc.made == 3, "the other worker may still read a message there"
    there.close()
    assert here._gpu._ipc.made == there._gpu._ipc.made == there._gpu._ipc.mapped == 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
def test_as_tensor_wraps_raw_pointer_without_copying(dtype):
    memory = ctypes.create_string_buffer(D * dtype.itemsize)
    one, other = (as_tensor(ctypes.addressof(memory), D, dtype, torch.device("cpu")) for _ in range(2))
    one.copy_(torch.arange(D))
    assert (other.dtype, other.shape, other.data_ptr()) == (dtype, (D,), ctypes.addressof(memory))
    assert other.tolist() == list(range(D))
    del one
    assert other[-1] == D - 1


def test_missing_cuda_driver_disables_ipc_and_warns(monkeypatch, caplog):
    def missing(name):
        raise OSError(f"{name}: cannot open shared object file")

    monkeypatch.setattr("gosgd.gossip.communication.transports.cuda_ipc.ctypes.CDLL", missing)
    with pytest.raises(DriverError, match="no CUDA driver"):
        CudaIpc(torch.device("cuda", 0))
    with caplog.at_level(logging.WARNING, "gosgd"):
        assert get_cuda_ipc(type("Vector", (), {"device": torch.device("cuda", 0)})()) is None
    assert "go through host memory" in caplog.text
    assert get_cuda_ipc(torch.zeros(1)) is None


class GpuOwner:
    """Allocates a vector on the GPU and maps that of another process."""

    def __init__(self) -> None:
        self.ipc = CudaIpc(torch.device("cuda", 0))

    def make(self, value: float) -> bytes:
        self.vector, handle = self.ipc.make(D, torch.float32)
        self.vector.fill_(value)
        torch.cuda.synchronize()
        return handle

    def map(self, handle: bytes) -> float:
        self.mapped = self.ipc.map(handle, D, torch.float32)
        return float(self.mapped.sum())

    def look(self) -> float:
        other = torch.zeros(1 << 24, device="cuda")  # would overwrite the mapped memory if it had been freed
        other.fill_(9.0)
        return float(self.mapped.sum())

    def release(self) -> None:
        self.ipc.unmap(self.mapped)


@pytest.mark.gpu
def test_mapped_gpu_memory_stays_readable_after_owner_is_killed():
    here, there = in_new_process(GpuOwner), in_new_process(GpuOwner)
    here.answer(), there.answer()
    handle = there.ask("make", 2.0)
    assert here.ask("map", handle) == 2.0 * D
    there.kill()
    for _ in range(3):
        assert here.ask("look") == 2.0 * D
    here.ask("release")
    with pytest.raises(Exception, match="DriverError"):
        here.ask("map", handle)
    here.kill()


def test_received_message_chunk_is_merged_once_when_other_chunk_is_lost(directory, monkeypatch):
    here, there = (enter(directory, rank, ipc=None, slots=4, blocks=2) for rank in range(2))
    started(here, there)
    merged = []
    sender = push_sum(here, TOTAL_MASS // 2, write)
    receiver = push_sum(there, TOTAL_MASS // 2, write, lambda slot, weight, step, message_id: merged.append(message_id))
    for worker in (sender, receiver):
        worker.discover()
    (peer,) = sender.queue.peers
    peer.words[control_block.STATE] = State.ACTIVE
    assert sender.push(peer, TOTAL_MASS // 8, 1)
    assert receive(receiver) == 1
    assert sender.push(peer, TOTAL_MASS // 8, 1, block=1)

    def lost(member, word):
        raise SlotLostError("its owner has ended")

    monkeypatch.setattr(there, "slot", lost)
    assert receive(receiver) == 0
    here.words[control_block.STATE] = State.GONE
    here.close()
    monkeypatch.setattr(there, "dead", lambda member: member == here.me)
    assert remove_dead(receiver) == [here.me]
    assert [message_id.block for message_id in merged] == [0]
    assert receiver.masses == [TOTAL_MASS // 4 + TOTAL_MASS // 8] * 2
    there.close()


def test_postponed_buffers_are_on_the_gpu_and_a_peer_maps_them_all_with_the_first_message(directory):
    here, there = enter(directory, 0, slots=4), enter(directory, 1)
    here.postpones_slots = True
    started(here, there)
    here._add_slots(here._storage, 6, "a worker joins on another host")
    assert here._allocator_thread is None
    here.grow()
    assert here.in_gpu_memory and here.slots() == 4
    there.slot(here.me, here.slot_word(0, False, there.me))
    assert there._gpu._ipc.mapped == 4, "a handle is useless once its owner has died"
