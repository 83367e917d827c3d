"""Tests the order in which GPU messages are copied, announced, merged and acknowledged, by blocking CUDA streams."""

import threading
import time

import pytest
import torch
from support.gpus import blocked
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum, receive
from support.remote_objects import until
from torch import nn

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import RECLAIM_OR_PARITY_BIT, State, WorkerId
from gosgd.gossip.communication.queue import copy_backends
from gosgd.gossip.communication.queue.copy_backends import GpuBackend, MemoryPinner, Streams
from gosgd.gossip.communication.queue.copying import WeightCopier
from gosgd.gossip.communication.queue.mass import TOTAL_MASS, initial_masses
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.transports.cuda_driver import Driver
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.flat_parameters import FlatParameters

pytestmark = pytest.mark.gpu(devices=2, only="stand-in")

D = 16  # number of elements in the 4 x 4 weight matrix
GPU = torch.device("cuda", 0)


class Worker:
    """A message queue for a small model on the rank's GPU, with message buffers in pinned host memory."""

    def __init__(self, meeting, rank, overlap=False):
        self.device = torch.device("cuda", rank)
        self.model = nn.Linear(4, 4, bias=False, device=self.device)
        self.model.weight.data.fill_(float(rank))
        self.flat = FlatParameters(self.model)
        self.messages = WeightCopier(self.flat, 0)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        if overlap:
            self.messages.overlap(self.optimizer)
        self.transport = InProcess(meeting, rank, self.flat.dimension, slots=0)
        self.slot = torch.zeros(D, pin_memory=True)
        meeting.slots(self.transport.me).append(self.slot)
        mass = initial_masses(2)[rank]
        self.transport.words[control_block.INITIAL_MASS] = mass
        self.transport.words[control_block.STATE] = State.ACTIVE
        self.transport.appear()
        self.algorithm = push_sum(self.transport, mass, self._write, self._merge)
        self.queue = self.algorithm.queue

    def busy(self):
        """Return a context manager inside which no work on this worker's current stream completes."""
        return blocked(torch.accelerator.current_stream(self.device))

    def push(self):
        return self.algorithm.push(self.queue.peers[0], self.algorithm.mass // 2, 1)

    def send(self):
        """Push a message, and poll so that it is announced to the receiver."""
        assert self.push()
        self.poll()

    def poll(self):
        return receive(self.algorithm)

    def step(self):
        """Add 1 to all weights."""
        self.model.weight.grad = torch.full((4, 4), -1.0, device=self.device)
        self.optimizer.step()

    def announced(self):
        other = 1 - self.transport.me.rank
        return control_block.unpack_sequence(self.transport.words[control_block.announcement_index(other)])

    def acknowledged(self):
        other = 1 - self.transport.me.rank
        return control_block.unpack_sequence(
            self.transport.words[control_block.acknowledgement_index(2, other)] & ~RECLAIM_OR_PARITY_BIT
        )

    def _write(self, slot, message_id):
        return self.messages.write(slot)

    def _merge(self, slot, weight, step, message_id):
        return self.messages.merge(slot, weight, step)


def pair(**options):
    meeting = Meeting(2)
    both = Worker(meeting, 0, **options), Worker(meeting, 1, **options)
    for worker in both:
        worker.algorithm.discover()
    return meeting, *both


def gossip_while_busy(overlap, rounds=3):
    """Let two workers push, update and merge, launching each operation before the previous one has completed."""
    _, here, there = pair(overlap=overlap)
    for _ in range(rounds):
        for one in (here, there):
            with one.busy():
                one.push()
                one.step()
                one.poll()
                one.step()
            one.poll()
    assert there.queue.counters.received > 1


def test_receiver_is_notified_of_message_only_after_copy_completes(stand_in_log):
    meeting, here, there = pair()
    stand_in_log.clear()
    with here.busy():
        assert here.push()
        for _ in range(5):
            here.poll()
            assert (there.poll(), here.announced()) == (0, 0)
        assert here.algorithm.mass == initial_masses(2)[0] - initial_masses(2)[0] // 2, (
            "the shares have left with the snapshot"
        )
        assert audit(meeting, 2).held[WorkerId(0, 0)] == initial_masses(2)[0], "but nobody could have them yet"
    assert here.announced() == 0, "only a later look says so"
    here.poll()
    assert (here.announced(), there.poll()) == (1, 1)
    assert not stand_in_log.events("sync")


def test_message_is_acknowledged_and_buffer_freed_after_merge_completes(stand_in_log):
    meeting, here, there = pair()
    stand_in_log.clear()
    here.send()
    with there.busy():
        assert there.poll() == 1
        for _ in range(5):
            there.poll()
            here.poll()
            assert there.acknowledged() == 0
            assert not here.push(), "the slot may still be read"
        ledger = audit(meeting, 2)
        assert (ledger.balanced, ledger.in_flight) == (True, initial_masses(2)[0] // 2)
    there.poll()
    assert there.acknowledged() == 1
    assert here.push()
    assert audit(meeting, 2).held[WorkerId(1, 0)] == there.algorithm.mass
    assert not stand_in_log.events("sync")
    assert there.flat.vector[0] < 1


def test_received_push_sum_mass_is_forwarded_only_after_acknowledgement():
    meeting, here, there = pair()
    here.send()
    during_merge = there.busy()
    during_merge.__enter__()
    there.poll()
    with there.busy():
        there.algorithm.push(there.queue.peers[0], there.algorithm.mass, 1)
        there.poll()
        assert (there.acknowledged(), there.announced(), audit(meeting, 2).balanced) == (0, 0, True)
        during_merge.__exit__(None, None, None)
        there.poll()
        assert (there.acknowledged(), there.announced(), audit(meeting, 2).balanced) == (1, 0, True)
    there.poll()
    assert there.announced() == 1
    assert audit(meeting, 2).held == {WorkerId(0, 0): here.algorithm.mass, WorkerId(1, 0): 0}


@pytest.mark.parametrize("overlap", [False, True])
def test_updates_and_merges_do_not_race_with_weight_snapshot(stand_in_log, overlap):
    gossip_while_busy(overlap)
    assert not stand_in_log.events("race")


@pytest.mark.parametrize("overlap", [False, True])
def test_only_an_update_of_weights_that_are_sent_without_staging_waits_for_the_transfer(overlap):
    _, here, _ = pair(overlap=overlap)
    compute = torch.accelerator.current_stream(here.device)
    with blocked(here.messages.backend._streams._side_streams[0]):
        here.push()
        until(compute.query)
        here.step()
        time.sleep(0.01)
        assert compute.query() is not overlap
    here.poll()
    assert (here.slot.tolist(), here.flat.vector.tolist()) == ([0.0] * D, [1.0] * D)


def test_cpu_waits_for_previous_gpu_step_and_weight_copy_but_not_current_step():
    streams, compute = Streams(GPU), torch.accelerator.current_stream(GPU)
    backend, slot, vector = GpuBackend(streams), torch.zeros(D, pin_memory=True), torch.ones(D, device=GPU)
    with streams._side_streams[0]:
        torch.cuda._sleep(10**8)
    copied = backend.snapshot(slot, vector, D)
    backend.end_step()
    with blocked(compute):
        backend.wait_for_last_step()
        assert copied.query() and not compute.query()


def test_model_buffers_are_copied_before_next_forward_modifies_them(stand_in_log):
    """BatchNorm statistics change in the forward pass, whereas only the optimizer step waits for the weight copy."""
    slot, vector = torch.zeros(D, pin_memory=True), torch.ones(D, device=GPU)
    event = GpuBackend(Streams(GPU)).snapshot(slot, vector, 12)
    vector[12:].fill_(7)
    event.synchronize()
    assert slot.tolist() == [1.0] * D and not stand_in_log.events("race")


@pytest.mark.parametrize(("room", "expected"), [(8, 8), (3, 3), (0, 1)])
def test_uploads_run_during_the_backward_pass_as_far_as_the_staging_memory_goes(
    monkeypatch, stand_in_log, room, expected
):
    monkeypatch.setattr(copy_backends, "_STAGING_BYTES", room * 4 * D)
    streams, total = Streams(GPU), torch.zeros(D, device=GPU)
    backend, slots = GpuBackend(streams), [torch.full((D,), float(value), pin_memory=True) for value in range(8)]
    for _ in range(2):  # measure the second iteration, because the first allocates the staging buffers
        torch.cuda.synchronize(GPU)
        with blocked(torch.accelerator.current_stream(GPU)):
            uploads = []
            for slot in slots:
                total += backend.fetch(slot)
                backend.record()
                uploads.append(streams.record(copy_backends._RECEIVE_STREAM))
            time.sleep(0.01)
            overlapped = sum(upload.query() for upload in uploads)
    assert overlapped == expected
    assert total.tolist() == [56.0] * D and not stand_in_log.events("race")


def test_compressing_a_block_does_not_wait_for_the_download_of_the_previous_one():
    streams = Streams(GPU)
    backend, slots = GpuBackend(streams), [torch.zeros(D, dtype=torch.int8, pin_memory=True) for _ in range(3)]
    with blocked(streams._stream(copy_backends._SEND_STREAM)):
        for slot in slots:
            backend.compute_into(slot, torch.Tensor.zero_)
        backend.protect_snapshot()  # as before an update, which does not touch the staging buffers
        time.sleep(0.01)
        assert torch.accelerator.current_stream(GPU).query()


def test_large_block_is_staged_in_pieces_within_the_memory_limit(monkeypatch, stand_in_log):
    monkeypatch.setattr(copy_backends, "_PIECE_BYTES", 2048)
    monkeypatch.setattr(copy_backends, "_STAGING_BYTES", 4096)
    backend, vector = GpuBackend(Streams(GPU)), torch.arange(5000.0, device=GPU)
    slot, before = torch.zeros(5000, pin_memory=True), torch.cuda.memory_allocated(GPU)
    with blocked(torch.accelerator.current_stream(GPU)):
        copied = backend.copy_now(slot, vector)
        vector.zero_()
    copied.synchronize()
    assert slot.tolist() == list(range(5000)) and not stand_in_log.events("race")
    assert torch.cuda.memory_allocated(GPU) - before <= 4096


def test_host_messages_share_one_staging_buffer_without_races(monkeypatch, stand_in_log):
    monkeypatch.setattr(copy_backends, "_STAGING_BYTES", 0)
    backend, total = GpuBackend(Streams(GPU)), torch.zeros(D, device=GPU)
    slots = [torch.ones(D, dtype=dtype, pin_memory=True) for dtype in (torch.float32, torch.float16, torch.int8)]
    storages = set()
    for slot in slots:
        message = backend.fetch(slot)
        assert (message.device, message.dtype) == (GPU, slot.dtype)
        storages.add(message.untyped_storage().data_ptr())
        total += message
        backend.record()
    assert len(storages) == 1 and not stand_in_log.events("race")
    assert total.tolist() == [3.0] * D


def test_staging_buffer_is_not_overwritten_during_copy_to_host(monkeypatch, stand_in_log):
    monkeypatch.setattr(copy_backends, "_STAGING_BYTES", 0)
    backend, slots = GpuBackend(Streams(GPU)), [torch.zeros(D, dtype=torch.int8, pin_memory=True) for _ in range(3)]
    for value, slot in enumerate(slots):
        event = backend.compute_into(slot, lambda message, value=value: message.fill_(value))
    event.synchronize()
    assert [int(slot[0]) for slot in slots] == [0, 1, 2] and not stand_in_log.events("race")


def test_writing_message_directly_to_gpu_buffer_allocates_no_staging_memory():
    backend, slot = GpuBackend(Streams(GPU)), torch.zeros(D, dtype=torch.int8, device=GPU)
    before = torch.cuda.memory_allocated(GPU)
    with blocked(torch.accelerator.current_stream(GPU)):
        assert not backend.compute_into(slot, lambda message: message.fill_(7)).query()
    assert (slot.tolist(), torch.cuda.memory_allocated(GPU)) == ([7] * D, before)


def test_removing_dead_peer_waits_for_pending_copy_and_reclaims_push_sum_mass(stand_in_log):
    """A message that is still being copied is first announced, and then reclaimed like any other unread message."""
    meeting, here, there = pair()
    stand_in_log.clear()
    busy = here.busy()
    busy.__enter__()
    here.push()
    here.algorithm.remove_dead()
    assert not stand_in_log.events("sync")
    meeting.kill(there.transport.me)
    release = threading.Thread(target=lambda: until(lambda: stand_in_log.events("sync")) and busy.__exit__(*[None] * 3))
    release.start()
    here.algorithm.remove_dead()
    release.join()
    ledger = audit(meeting, 2)
    assert (here.algorithm.mass, ledger.held[WorkerId(0, 0)], ledger.in_flight) == (initial_masses(2)[0],) * 2 + (0,)
    assert ledger.balanced and here.queue.peers == []


def test_push_sum_mass_counts_as_lost_if_sender_dies_before_message_copy_finishes():
    meeting, here, there = pair()
    with here.busy():
        here.push()
        meeting.kill(here.transport.me)
        there.algorithm.remove_dead()
    ledger = audit(meeting, 2)
    assert (there.queue.counters.received, ledger.balanced, ledger.lost) == (0, True, initial_masses(2)[0])
    assert there.algorithm.mass == TOTAL_MASS - initial_masses(2)[0]


def test_consensus_error_estimate_on_gpu_matches_cpu():
    on_cpu, on_gpu = ConsensusErrorEstimator(), ConsensusErrorEstimator()
    for value in range(80):
        for estimate, device in ((on_cpu, "cpu"), (on_gpu, GPU)):
            estimate.observe(torch.zeros(10, device=device), torch.full((10,), float(value), device=device))
    assert on_gpu.error(3) == pytest.approx(on_cpu.error(3), rel=0.01)


# ---- pinned memory


def is_locked(address):
    """Return whether the memory at `address` is pinned, without changing its state."""
    driver = Driver(GPU)
    if was_free := driver.lock(address, 1):
        driver.unlock(address)
    return not was_free


def test_memory_is_pinned_in_background_and_unpinned_on_release(monkeypatch):
    """Pinning blocks for a second per gigabyte. Freed memory must be unpinned, because its address may be reused."""
    may_lock, lock = threading.Event(), Driver.lock
    monkeypatch.setattr(Driver, "lock", lambda *arguments: may_lock.wait() and lock(*arguments))
    locks, slot = MemoryPinner(GPU), torch.zeros(D)
    start = slot.data_ptr()
    for part in (slot[4:], slot, slot.view(torch.bfloat16)[:D]):
        locks.request(part)
    assert not slot.is_pinned()
    may_lock.set()
    until(slot.is_pinned)
    del part, slot
    until(lambda: not locks._pinned_addresses and not is_locked(start))


def test_memory_pinned_by_another_library_stays_pinned():
    memory = bytearray(4 * D)
    locks, slot = MemoryPinner(GPU), torch.frombuffer(memory, dtype=torch.float32)
    start = slot.data_ptr()
    assert Driver(GPU).lock(start, len(memory))
    locks.request(slot)
    del slot
    until(lambda: not locks._pinned_addresses)
    assert is_locked(start)
    Driver(GPU).unlock(start)


def test_pinning_failure_is_logged_once(monkeypatch, caplog):
    monkeypatch.setenv("STANDIN_NO_PAGE_LOCKS", "1")
    locks, slots = MemoryPinner(GPU), [torch.zeros(D) for _ in range(3)]
    for slot in slots:
        locks.request(slot)
    until(lambda: not any(thread.name == "gosgd-page-lock" for thread in threading.enumerate()))
    assert len(caplog.records) == 1


# ---- the CUDA emulator detects bugs that are deliberately injected into gosgd


def test_buffer_deliberately_allocated_on_wrong_device_raises(monkeypatch):
    monkeypatch.setattr(GpuBackend, "_allocate", lambda _, nbytes: torch.empty(nbytes, dtype=torch.uint8, device=GPU))
    with pytest.raises(RuntimeError, match="found at least two devices"):
        gossip_while_busy(overlap=True)


def test_injected_missing_stream_wait_is_detected_as_race(monkeypatch, stand_in_log):
    monkeypatch.setattr(GpuBackend, "protect_snapshot", lambda self: None)
    gossip_while_busy(overlap=True)
    assert any(race.detail.endswith("during copy_") for race in stand_in_log.events("race"))


@pytest.mark.parametrize("leaks", [False, True])
def test_receiving_messages_leaks_no_gpu_memory_and_deliberate_leak_is_detected(monkeypatch, leaks):
    fetch, kept = GpuBackend.fetch, []
    if leaks:
        monkeypatch.setattr(GpuBackend, "fetch", lambda *arguments: kept.append(fetch(*arguments).clone()) or kept[-1])
    _, here, there = pair()
    allocated = []
    for _ in range(6):
        there.send()
        until(lambda: here.poll() or here.acknowledged() == there.announced())
        here.poll()
        there.poll()
        allocated.append(torch.cuda.memory_allocated(GPU))
    assert (allocated[-1] > allocated[2]) is leaks
