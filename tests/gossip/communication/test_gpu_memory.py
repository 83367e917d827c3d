"""Messages in GPU memory: the initial check, the fallback to host memory, and cleanup after a worker failure."""

import ctypes
import logging
import os
import signal

import pytest
import torch
from support.device_members import FileIpc, OnGpu
from support.push_sum import push_sum, receive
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
TRANSPORTS = []


@pytest.fixture
def directory():
    made = ShmDirectory.create(4, 2)
    yield made
    while TRANSPORTS:
        if (gpu := TRANSPORTS.pop()._gpu) is not None:
            gpu.close()
    made.remove()


def enter(directory, rank, ipc=FileIpc, slots=2, **options):
    """Return the transport of a worker that is visible to its peers but has no message buffers yet."""
    spec = VectorSpec(D, slots=slots, **options)
    made = SharedMemory(directory, rank, spec, ipc=ipc and ipc())
    made.appear()
    TRANSPORTS.append(made)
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


def barred():
    return FileIpc(barred=True)


def corrupt():
    return FileIpc(corrupt=True)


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

    def write(self, receiver: WorkerId, value: float) -> int:
        word = self.transport.slot_word(0, False, receiver)
        self.transport.slot(self.transport.me, word).fill_(value)
        return word

    def read(self, sender: WorkerId, word: int) -> list[float]:
        return self.transport.slot(sender, word).tolist()

    def pid(self) -> int:
        return os.getpid()


def test_message_is_read_directly_from_sender_gpu_memory(directory):
    here, there = started(enter(directory, 0), enter(directory, 1))
    assert here.in_gpu_memory and there.in_gpu_memory
    assert here.slot_word(1, False, there.me) & ON_GPU
    assert send(here, there, 3.0, slot=1).tolist() == [3.0] * D
    assert not slot_files(directory, "slot"), "nothing lies in host memory"
    assert directory.path.stat().st_mode & 0o077 == 0, "the inboxes are private"


@pytest.mark.parametrize(
    ("broken", "reason"),
    [(barred, "no way there"), (corrupt, "the data read back differs from the data written")],
    ids=["not mapped", "wrong data"],
)
def test_unreadable_peer_memory_makes_all_fall_back_to_host_memory(directory, caplog, broken, reason):
    here, there, beside = started(*(enter(directory, rank, broken) for rank in range(3)))
    assert not any(one.in_gpu_memory for one in (here, there, beside))
    assert send(here, there, 2.0).tolist() == send(beside, there, 2.0).tolist() == [2.0] * D
    said = [record.getMessage() for record in caplog.records]
    assert len(said) == 2, "the last worker has not had to try"
    assert said[1] == f"worker 1: cannot read the GPU memory of worker 2, messages go through host memory: {reason}"


def test_a_worker_that_joins_a_single_one_is_checked_before_it_gets_a_message(directory):
    (here,) = started(enter(directory, 0, corrupt))
    late = enter(directory, 1, corrupt)
    here.map_slots(late.me)
    until(lambda: here.slot_word(0, False, late.me) is not None)
    assert send(here, late, 2.0).tolist() == [2.0] * D


def test_wrong_data_is_never_merged_even_if_only_the_receiver_reads_it(directory):
    here, there = enter(directory, 0), enter(directory, 1, corrupt)
    here.reserve()
    with pytest.raises(SlotLostError):
        send(here, there, 2.0)
    until(lambda: here.slot_word(0, False, there.me) is not None)
    assert send(here, there, 2.0).tolist() == [2.0] * D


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


def test_a_peer_maps_the_buffers_that_it_reads_until_it_discards_their_owner(directory):
    here, there = started(enter(directory, 0), enter(directory, 1))
    here.grow()
    here._allocator_thread.join()
    assert [send(here, there, 5.0, slot)[0].item() for slot in (2, 0, 2)] == [5] * 3
    assert there._gpu._ipc.mapped == 2
    here.slot_word(1, False, there.me)
    there.discard(here.me)
    assert there._gpu._ipc.mapped == 0
    assert not list(directory.path.glob("0-0.inbox"))


def test_a_message_stays_readable_if_its_sender_dies_before_the_buffer_is_mapped(directory):
    here = enter(directory, 0)
    there = in_new_process(Elsewhere, str(directory.path), 1)
    there.answer()
    word = there.ask("write", here.me, 4.0)
    there.kill()
    assert here.slot(WorkerId(1, 0), word).tolist() == [4.0] * D


def test_a_frozen_peer_delays_neither_its_sender_nor_its_receiver(directory):
    (here,) = started(enter(directory, 0))
    there = in_new_process(Elsewhere, str(directory.path), 1)
    there.answer()
    theirs, pid = there.ask("write", here.me, 4.0), there.ask("pid")
    os.kill(pid, signal.SIGSTOP)
    try:
        assert here.slot(WorkerId(1, 0), theirs).tolist() == [4.0] * D
        word = here.slot_word(1, False, WorkerId(1, 0))
        here.slot(here.me, word).fill_(5.0)
        os.kill(pid, signal.SIGCONT)
        assert there.ask("read", here.me, word) == [5.0] * D
    finally:
        there.kill()


@pytest.mark.gpu
def test_joining_worker_gets_the_weights_of_a_sender_that_died_before_they_met():
    job = OnGpu(1, capacity=2)
    try:
        (here,), late = job.found(), job.join(1)
        here.ask("discover")
        assert here.ask("push", 1)
        job.kill(0)
        late.ask("discover")
        until(lambda: late.ask("remove_dead") or late.ask("mass"))
        assert (late.ask("mass"), late.ask("read_messages")) == (TOTAL_MASS // 2, [(0, 1)])
        assert late.ask("torn_messages") == 0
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
            raise DriverError(2, "cuMemCreate: CUDA_ERROR_OUT_OF_MEMORY")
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


def test_a_worker_that_leaves_releases_its_gpu_memory_and_its_last_message_stays_readable(directory):
    here, there = started(enter(directory, 0), enter(directory, 1))
    word = here.slot_word(0, False, there.me)
    here.slot(here.me, word).fill_(3.0)
    here.close()
    assert here._gpu._ipc.made == 0
    assert there.slot(here.me, word).tolist() == [3.0] * D
    there.close()
    assert there._gpu._ipc.made == there._gpu._ipc.mapped == 0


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
        raise SlotLostError("no way there")

    monkeypatch.setattr(there, "slot", lost)
    receive(receiver)
    assert [message_id.block for message_id in merged] == [0]
    assert receiver.masses == [TOTAL_MASS // 4 + TOTAL_MASS // 8] * 2
    here.close()
    there.close()


def test_postponed_buffers_are_on_the_gpu(directory):
    here, there = enter(directory, 0, slots=4), enter(directory, 1)
    here.postpones_slots = True
    started(here, there)
    here._add_slots(here._storage, 6, "a worker joins on another host")
    assert here._allocator_thread is None
    here.grow()
    assert here.in_gpu_memory and here.slots() == 4
    assert send(here, there, 2.0, slot=3).tolist() == [2.0] * D
