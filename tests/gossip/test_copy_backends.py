"""Order of copy, event, announcement, merge and acknowledgement on a simulated device."""

import threading
import time

import pytest
import torch
from support.in_process import InProcess, Meeting
from support.remote_objects import PATIENCE_S, until
from support.simulated_streams import CheckedStreams, FakeStreams
from torch import nn

from benchmarks.common.simulated_clock import in_simulated_time
from benchmarks.common.simulated_gpu import BUSES, SimulatedGpu
from gosgd.gossip.consensus.consensus_error import OnlineEstimate
from gosgd.gossip.membership import control_words
from gosgd.gossip.membership.control_words import FLAG, Member, State
from gosgd.gossip.queue.copy_backends import CopyBackend, GpuBackend, PageLocks, backend_for
from gosgd.gossip.queue.copying import WeightCopier
from gosgd.gossip.queue.mass import TOTAL, share_out
from gosgd.gossip.queue.mass_audit import audit
from gosgd.gossip.queue.protocol import MessageQueue
from gosgd.gossip.transports.cuda_driver import DriverError
from gosgd.gossip.transports.int8_format import Int8Layout
from gosgd.gossip.weights.flat_parameters import FlatParameters

D = 16  # elements of a weight matrix of 4 x 4, 64 bytes


class Worker:
    """A queue of a small model whose weights are on a fake device."""

    def __init__(self, meeting: Meeting, rank: int, slots: int = 1, overlap: bool = False, streams=FakeStreams) -> None:
        self.streams = streams()
        self.model = nn.Linear(4, 4, bias=False)
        self.model.weight.data.fill_(float(rank))
        self.flat = FlatParameters(self.model)
        self.messages = WeightCopier(self.flat, 0, GpuBackend(self.streams))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        if overlap:
            self.messages.overlap(self.optimizer)
        self.transport = InProcess(meeting, rank, self.flat.dimension, slots=slots)
        mass = share_out(2)[rank]
        self.transport.words[control_words.INITIAL] = mass
        self.transport.words[control_words.STATE] = State.ACTIVE
        self.transport.appear()
        self.queue = MessageQueue(self.transport, mass, self._write, self._merge)

    def discover(self) -> None:
        self.queue.discover()

    def push(self) -> bool:
        return self.queue.push(self.queue.peers[0], self.queue.mass // 2, 1)

    def poll(self) -> int:
        return self.queue.poll()

    def remove_dead(self) -> None:
        self.queue.remove_dead()

    def step(self) -> None:
        """Add 1 to all weights."""
        self.model.weight.grad = -torch.ones(4, 4)
        self.optimizer.step()

    def announced(self) -> int:
        other = 1 - self.transport.me.rank
        return control_words.sequence_of(self.transport.words[control_words.announcement(other)])

    def acknowledged(self) -> int:
        other = 1 - self.transport.me.rank
        word = self.transport.words[control_words.acknowledgement(2, other)]
        return control_words.sequence_of(word & ~FLAG)

    def _write(self, slot, message_id):
        return self.messages.write(slot)

    def _merge(self, slot, weight, step, message_id):
        return self.messages.merge(slot, weight, step)


def pair(**options):
    meeting = Meeting(2)
    both = Worker(meeting, 0, **options), Worker(meeting, 1, **options)
    for worker in both:
        worker.discover()
    return meeting, *both


def test_a_snapshot_is_copied_aside_behind_what_was_asked_and_recorded():
    streams = FakeStreams()
    event = GpuBackend(streams).snapshot(torch.zeros(D), torch.ones(D), D)
    assert streams.log == ["record in line", "wait aside", f"copy {D} aside", "record aside"]
    assert not event.query()


def test_the_host_waits_for_the_last_step_and_its_snapshot_but_not_for_the_present_one():
    def steps():
        gpu = SimulatedGpu(BUSES["host"], magnification=0.25 * BUSES["host"].bytes_per_s / (4 * D))
        backend = GpuBackend(gpu)
        began = time.monotonic()
        gpu.launch(1.0)
        backend.wait_for_last_step()
        first = time.monotonic() - began
        backend.snapshot(torch.zeros(D), torch.ones(D), D)
        backend.end_step()
        gpu.launch(1.0)
        backend.wait_for_last_step()
        return first, time.monotonic() - began

    assert in_simulated_time([steps]) == [pytest.approx((0.0, 1.25), abs=1e-3)]


def test_statistics_that_the_forward_pass_changes_are_copied_in_line():
    """Running averages of batch normalization change before the optimizer runs; only the weights wait for it."""
    streams, slot = FakeStreams(), torch.zeros(D)
    vector = torch.ones(D)
    GpuBackend(streams).snapshot(slot, vector, 12)
    assert streams.log[:2] == ["copy 4 in line", "record in line"]
    vector[12:] = 7
    streams.tell()
    assert slot.tolist() == [1.0] * D


def test_a_message_is_announced_when_its_copy_is_over_and_not_before():
    meeting, here, there = pair()
    assert here.push()
    for _ in range(5):
        here.poll()
        assert there.poll() == 0
        assert here.announced() == 0
    assert here.queue.mass == share_out(2)[0] - share_out(2)[0] // 2, "the shares have left with the snapshot"
    assert audit(meeting, 2).held[Member(0, 0)] == share_out(2)[0], "but nobody could have them yet"
    here.streams.tell()
    assert here.announced() == 0, "only a later look says so"
    here.poll()
    assert here.announced() == 1
    assert there.poll() == 1
    assert "the host waits" not in here.streams.log + there.streams.log


def test_a_merge_is_acknowledged_when_it_is_over_and_the_slot_is_free_then():
    meeting, here, there = pair(slots=1)
    here.push()
    here.streams.tell()
    here.poll()
    assert there.poll() == 1
    assert there.flat.vector[0] < 1, "merged on the stream that computes"
    for _ in range(5):
        there.poll()
        here.poll()
        assert there.acknowledged() == 0
        assert not here.push(), "the slot may still be read"
    ledger = audit(meeting, 2)
    assert (ledger.balanced, ledger.in_flight) == (True, share_out(2)[0] // 2)
    there.streams.tell()
    there.poll()
    assert there.acknowledged() == 1
    assert here.push()
    assert audit(meeting, 2).held[Member(1, 0)] == there.queue.mass
    assert "the host waits" not in here.streams.log + there.streams.log


def test_mass_that_came_is_passed_on_after_its_receipt_only():
    meeting, here, there = pair()
    here.push()
    here.streams.tell()
    here.poll()
    there.poll()
    there.queue.push(there.queue.peers[0], there.queue.mass, 1)
    for _ in range(3):
        there.poll()
        assert (there.acknowledged(), there.announced()) == (0, 0)
        assert audit(meeting, 2).balanced
    there.streams.told = 1
    there.poll()
    assert (there.acknowledged(), there.announced()) == (1, 0)
    assert audit(meeting, 2).balanced
    there.streams.tell()
    there.poll()
    assert there.announced() == 1
    assert audit(meeting, 2).held == {Member(0, 0): here.queue.mass, Member(1, 0): 0}


def test_a_merge_does_not_overtake_a_snapshot():
    _, here, there = pair()
    there.push()
    there.streams.tell()
    there.poll()
    here.push()
    here.streams.log.clear()
    assert here.poll() == 1
    assert here.streams.log[0] == "record in line", "the stream that computes waited when the snapshot was asked for"
    slot = here.transport.slot(Member(0, 0), 0)
    assert slot.tolist() == [0.0] * D, "the weights as they were before the merge"


@pytest.mark.parametrize("overlap", [False, True])
def test_the_optimizer_does_not_overtake_a_snapshot(overlap):
    _, here, _ = pair(overlap=overlap)
    here.push()
    assert (here.streams.log[-1] == "wait in line") is not overlap, "left to the optimizer where it overlaps"
    here.step()
    assert here.streams.log[-1] == "wait in line"
    assert here.streams.log.count("wait in line") == 1
    here.streams.tell()
    assert here.transport.slot(Member(0, 0), 0).tolist() == [0.0] * D
    assert here.flat.vector.tolist() == [1.0] * D


@pytest.mark.parametrize("overlap", [False, True])
def test_no_access_to_weights_and_slots_lacks_synchronization(overlap):
    """Checked by torch's sanitizer for CUDA."""
    _, here, there = pair(overlap=overlap, streams=CheckedStreams)
    for _ in range(3):
        for one in (here, there):
            one.push()
            one.step()
            one.streams.launch([], [one.flat.vector])
            one.streams.tell()
            one.poll()
            one.streams.launch([], [one.flat.vector])
    assert there.queue.counters.received > 1
    assert not here.streams.races + there.streams.races


def test_the_sanitizer_finds_weights_that_change_during_a_snapshot():
    streams, vector = CheckedStreams(), torch.zeros(D)
    backend = GpuBackend(streams)
    backend.snapshot(torch.zeros(D), vector, D)
    streams.launch([], [vector])
    assert len(streams.races) == 1
    backend.snapshot(torch.zeros(D), vector, D)
    backend.protect_snapshot()
    streams.launch([], [vector])
    assert len(streams.races) == 1


def test_a_message_from_the_hosts_memory_does_not_replace_one_that_is_being_merged():
    streams = CheckedStreams("meta")
    backend = GpuBackend(streams)
    for _ in range(3):
        streams.launch([backend.fetch(torch.ones(D))], [])
        backend.record()
    assert not streams.races


def test_a_computed_message_in_the_hosts_memory_is_not_replaced_while_it_is_copied():
    streams = CheckedStreams("meta")
    backend = GpuBackend(streams)
    streams.copy = lambda to, of, aside=0: streams.launch([of], [to], aside)  # a meta tensor has nothing to copy
    for _ in range(3):
        event = backend.compute_into(torch.zeros(D, dtype=torch.int8), lambda message: streams.launch([], [message]))
    assert not streams.races
    assert streams.log[-3:] == ["record in line", "wait aside", "record aside"]
    assert not event.query()


def test_a_computed_message_in_gpu_memory_needs_no_copy():
    streams, slot = FakeStreams(), torch.zeros(D, dtype=torch.int8)
    event = GpuBackend(streams).compute_into(slot, lambda message: message.fill_(7))
    assert (slot.tolist(), streams.log) == ([7] * D, ["record in line"])
    assert not event.query()


def test_only_a_death_waits_for_the_device():
    """A message that is being copied is announced first, then taken back like any other."""
    meeting, here, there = pair()
    here.push()
    here.remove_dead()
    assert "the host waits" not in here.streams.log
    meeting.kill(there.transport.me)
    here.remove_dead()
    assert "the host waits" in here.streams.log
    ledger = audit(meeting, 2)
    assert (here.queue.mass, ledger.held[Member(0, 0)], ledger.in_flight) == (share_out(2)[0],) * 2 + (0,)
    assert ledger.balanced
    assert here.queue.peers == []


def test_a_dead_senders_announcement_is_read_and_one_it_had_not_made_is_lost_with_its_mass():
    meeting, here, there = pair()
    here.push()
    meeting.kill(here.transport.me)
    there.remove_dead()
    assert there.queue.counters.received == 0
    ledger = audit(meeting, 2)
    assert (ledger.balanced, ledger.lost) == (True, share_out(2)[0])
    assert there.queue.mass == TOTAL - share_out(2)[0]


def test_a_slot_in_the_hosts_memory_is_brought_over_while_the_gpu_computes():
    streams = FakeStreams("meta")
    device = GpuBackend(streams)
    here = device.fetch(torch.ones(D, dtype=torch.float16))
    assert (here.device.type, here.dtype) == ("meta", torch.float16)
    assert streams.log == ["record in line", "wait aside", f"copy {D} aside", "record aside", "wait in line"]
    again = device.fetch(torch.ones(D - 1, dtype=torch.int8))
    assert again.shape == (D - 1,)
    assert again.untyped_storage() is here.untyped_storage(), "one place is enough: the stream keeps the order"
    assert device.fetch(torch.ones(D)).dtype == torch.float32


class Noted(PageLocks):
    """Records its requests instead of calling the driver."""

    def __init__(self, able: bool | None) -> None:
        super().__init__(torch.device("meta"))
        self.able = able
        self.log: list[tuple[str, int]] = []
        self.begin = threading.Event()
        self.begin.set()

    def _register(self, start, size):
        assert self.begin.wait(PATIENCE_S)
        self.log.append(("lock", size))
        if self.able is None:
            raise DriverError("no more")
        return self.able

    def _unregister(self, start):
        self.log.append(("unlock", start))


def test_memory_is_page_locked_in_the_background_once_and_until_it_is_released():
    """Waiting would delay a step by a second per gigabyte. Other memory may be mapped at the same address later."""
    locks, slot = Noted(True), torch.zeros(D)
    start = slot.data_ptr()
    locks.begin.clear()
    for part in (slot, slot[:4], slot[4:], slot.view(torch.bfloat16)[:D]):
        locks.request(part)
    assert not locks.log
    locks.begin.set()
    until(lambda: locks.log == [("lock", 4 * D)])
    del part, slot
    until(lambda: locks.log[1:] == [("unlock", start)])
    again = torch.zeros(D)
    locks.request(again)
    until(lambda: locks.log[2:] == [("lock", 4 * D)])


def test_memory_that_another_library_has_locked_stays_locked():
    locks, slot = Noted(False), torch.zeros(D)
    locks.request(slot)
    until(lambda: locks.log)
    del slot
    until(lambda: not locks._known)
    assert locks.log == [("lock", 4 * D)]


def test_that_memory_cannot_be_page_locked_is_said_once(caplog):
    locks = Noted(None)
    kept = [torch.zeros(D) for _ in range(3)]
    for slot in kept:
        locks.request(slot)
    until(lambda: len(locks.log) == 3 and caplog.records)
    assert len(caplog.records) == 1


def test_copies_on_the_cpu_are_complete_when_the_call_returns():
    device, slot, vector = CopyBackend(), torch.zeros(D), torch.ones(D)
    assert device.snapshot(slot, vector, D) is None
    assert slot.tolist() == vector.tolist()
    assert device.fetch(slot) is slot
    assert device.record() is None
    device.protect_snapshot()
    assert type(backend_for(vector)) is CopyBackend


def test_nothing_on_the_step_path_asks_a_device_for_a_number():
    """Tensors without memory have no values, so every operation that waits for a value fails."""
    meta = torch.device("meta")
    flat = type("FlatParameters", (), {"vector": torch.empty(100_000, device=meta), "parameter_size": 90_000})()
    messages = WeightCopier(flat, 0, CopyBackend())
    slots = [torch.empty(100_000, dtype=dtype, device=meta) for dtype in (torch.float32, torch.float16)]
    slots.append(
        torch.empty(Int8Layout.of(range(100_000), 90_000, torch.float32).nbytes, dtype=torch.int8, device=meta)
    )
    for step in range(0, 100, 5):
        slot = slots[step % 3]
        messages.write(slot)
        messages.merge(slot, 0.5, step)
        messages.record_staleness(1)
    with pytest.raises((RuntimeError, NotImplementedError)):
        messages.consensus_error(2)


class OnGpu:
    """A number that has been computed on a GPU."""

    device = torch.device("cuda")

    def __init__(self, value):
        self.value = value

    def __float__(self):
        return self.value


def test_the_estimate_takes_in_what_was_left_on_a_device(monkeypatch):
    here, later = OnlineEstimate(), OnlineEstimate()
    really = later._distance
    monkeypatch.setattr(later, "_distance", lambda *message: OnGpu(float(really(*message))))
    for value in range(80):
        for estimate in (here, later):
            estimate.observe(torch.zeros(10), torch.full((10,), float(value)))
    assert later.error(3) == pytest.approx(here.error(3), rel=0.01)
