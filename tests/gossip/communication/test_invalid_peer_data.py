"""Invalid data from other processes causes a clear error or warning, but no hang, crash or wrong push-sum mass."""

import contextlib
import logging
import os
import socket
import stat
from multiprocessing.connection import Connection

import pytest
import torch
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum
from support.servers import ServerThread

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import RECLAIM_OR_PARITY_BIT, UINT64_MASK, State, WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.published_weights import Publisher
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, remove_stale, root
from gosgd.gossip.communication.parameter_server.server_protocol import SocketChannel
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.mass import MAX_MASS, TOTAL_MASS, initial_masses
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.methods.gosgd.algorithm import PushSum

CAPACITY, DIMENSION = 3, 8
A, B = WorkerId(0, 0), WorkerId(1, 0)
few = settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])

words = st.one_of(
    st.integers(0, UINT64_MASK),
    st.integers(0, 3),
    st.sampled_from(
        [
            UINT64_MASK,
            RECLAIM_OR_PARITY_BIT,
            RECLAIM_OR_PARITY_BIT - 1,
            TOTAL_MASS,
            TOTAL_MASS // 2,
            TOTAL_MASS + 1,
            1 << 40,
            (1 << 40) - 1,
            1 << 63,
        ]
    ),
    st.builds(control_block.pack_sequence, st.integers(0, 5), st.integers(0, 3)),
)
about_b = st.one_of(
    st.integers(1, control_block.word_count(CAPACITY) - 1),
    st.sampled_from(
        [control_block.STATE, control_block.announcement_index(0), control_block.acknowledgement_index(CAPACITY, 0)]
    ),
    st.integers(control_block.announcement_index(0), control_block.announcement_index(1) - 1),
)
junk = st.dictionaries(about_b, words, max_size=12)


class Merged:
    """Records merged messages."""

    def __init__(self) -> None:
        self.messages = []

    def __call__(self, slot, weight, step, message_id):
        assert 0 < weight <= 1
        assert slot.shape == (DIMENSION,)
        assert 0 <= step <= 1 << 48
        self.messages.append(message_id)


def live_on(worker: PushSum) -> None:
    """Run every queue operation that reads other workers' control blocks."""
    for step in range(3):
        worker.discover()
        for peer in [*worker.queue.available(step), *worker.queue.peers]:
            worker.queue.has_unread(peer)
            worker.push(peer, worker.mass // 2, step)
        first_weights.weights_are_lost(worker.queue)
        first_weights.must_restart_training(worker.queue)
        worker.receive()
        worker.remove_dead()
        worker.replenish()
        assert 0 <= worker.mass <= MAX_MASS


def found(transport, mass: int, merge: Merged) -> PushSum:
    transport.words[control_block.INITIAL_MASS] = mass
    transport.words[control_block.STATE] = State.ACTIVE
    transport.appear()
    return push_sum(transport, mass, merge=merge)


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(junk, min_size=1, max_size=3))
@example([{control_block.STATE: State.GONE, control_block.announcement_index(0): control_block.pack_sequence(1, 1)}])
def test_worker_survives_arbitrary_values_in_peer_control_block(changes):
    meeting, merge = Meeting(CAPACITY), Merged()
    mine, theirs = (InProcess(meeting, rank, DIMENSION) for rank in (0, 1))
    worker = found(mine, initial_masses(2)[0], merge)
    found(theirs, initial_masses(2)[1], merge)
    worker.discover()
    for change in changes:
        for index, value in change.items():
            theirs.words[index] = value
        live_on(worker)
    audit(meeting, 2)
    worker.try_to_leave(9)


def announce(theirs, shares: int, step: int, slot: int, sequence: int = 1) -> None:
    block = control_block.details_index(0, sequence)
    theirs.words[block + control_block.SLOT] = slot
    theirs.words[block + control_block.MASS] = shares
    theirs.words[block + control_block.SENDER_STEP] = step
    theirs.words[control_block.announcement_index(0)] = control_block.pack_sequence(sequence, 0)


@pytest.mark.parametrize(
    ("shares", "step", "slot", "complaint"),
    [
        (0, 1, 0, "with 0 shares"),
        (TOTAL_MASS, 1, 0, "while holding"),
        (UINT64_MASK, 1, 0, "while holding"),
        (5, UINT64_MASK, 0, "got step 18,446,744,073,709,551,615, expected at most"),
        (5, 1, 77, "1-0.slot-77"),
        (5, 1, UINT64_MASK, "got a message in GPU memory from worker 1, expected one in host memory"),
        (5, 1, 1, "mmap length is greater than file size"),
    ],
)
def test_peer_with_invalid_message_header_is_excluded_and_logged_once(job, caplog, shares, step, slot, complaint):
    merge, mine = Merged(), SharedMemory(job, 0, VectorSpec(DIMENSION, slots=2))
    theirs = SharedMemory(job, 1, VectorSpec(DIMENSION, slots=2))
    worker = found(mine, initial_masses(2)[0], merge)
    found(theirs, initial_masses(2)[1], merge)
    os.truncate(theirs.file(B, "slot-1"), DIMENSION * 4 - 1)
    worker.discover()
    assert [peer.member for peer in worker.queue.available(1)] == [B]
    announce(theirs, shares, step, slot)
    live_on(worker)
    announce(theirs, 5, 1, 0, sequence=2)
    live_on(worker)
    assert merge.messages == []
    assert worker.queue.available(1) == []
    (warning,) = [record.message for record in caplog.records if record.levelno == logging.WARNING]
    assert warning.startswith("worker 1: left out of the exchange, because its message header is invalid: ")
    assert complaint in warning
    theirs.words[control_block.STATE] = State.GONE
    live_on(worker)
    assert worker.queue.peers == []
    assert [message_id.sender for message_id in merge.messages] == [A], "our mail to it comes back when it is gone"
    theirs.close()
    mine.close()


@pytest.fixture
def job():
    made = ShmDirectory.create(CAPACITY, 2)
    yield made
    made.remove()


@few
@given(st.binary(max_size=3000), st.integers(0, UINT64_MASK))
def test_arbitrary_shared_memory_file_contents_do_not_crash_readers(content, count):
    job = ShmDirectory.create(CAPACITY, 2)
    try:
        mine, merge = SharedMemory(job, 0, VectorSpec(DIMENSION, slots=1)), Merged()
        worker = found(mine, initial_masses(2)[0], merge)
        for name in ("1-0.lock", "1-0.slot-0", "1-0.published", "2-0.words"):
            (job.path / name).write_bytes(content[::-1])
        (job.path / "1-0.words").write_bytes(content)
        mine.board[1], mine.board[2] = 1, count
        live_on(worker)
        JobView(mine, job).phase()
        for view in (mine, JobMembers(job)):
            audit(view, 2)
            view.members()
        publisher = Publisher(mine)
        for member in mine.all_members():
            publisher.read(member)
        mine.close()
    finally:
        job.remove()


@few
@given(st.one_of(st.binary(max_size=200), st.text('{}[]:,"capityfound0123456789-.e ', max_size=60).map(str.encode)))
def test_job_json_with_random_bytes_is_rejected(job, content):
    (job.path / "job.json").write_bytes(content)
    with pytest.raises(ValueError, match=r"job directory .* is (unreadable|damaged)"):
        ShmDirectory.open(job.path)


@pytest.mark.parametrize(
    "text",
    [
        '{"capacity": 3}',
        '{"capacity": 1000000000, "founders": 2}',
        '{"capacity": -3, "founders": 2}',
        '{"capacity": 3, "founders": 0}',
        '{"capacity": 3, "founders": 4}',
        '{"capacity": 3, "founders": true}',
        "[3, 2]",
        "[" * 100_000,
    ],
    ids=lambda text: text[:40],
)
def test_job_json_with_invalid_contents_is_rejected(job, text):
    (job.path / "job.json").write_text(text)
    with pytest.raises(ValueError, match=r"job directory .* is (unreadable|damaged)"):
        ShmDirectory.open(job.path)


def receive(content: bytes) -> None:
    near, far = socket.socketpair()
    here = SocketChannel(near)
    with Connection(far.detach()) as there:
        there.send_bytes(content)
    with contextlib.suppress(ValueError, EOFError, OSError, RecursionError):
        assert isinstance(here.receive(), dict)
    here.close()


@few
@given(st.binary(max_size=300))
def test_server_request_with_random_bytes_is_rejected(content):
    receive(content)


@pytest.mark.parametrize(
    "text", ["[" * 60_000, '{"a":' * 12_000, "1" * 60_000, "1" * 70_000], ids=lambda text: text[:5]
)
def test_malformed_server_request_is_rejected(text):
    receive(text.encode())


@pytest.fixture
def no_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def test_shm_files_are_owner_only_under_any_umask(no_umask):
    job = ShmDirectory.create(CAPACITY, 2)
    mine = SharedMemory(job, 0, VectorSpec(DIMENSION, slots=1))
    found(mine, initial_masses(2)[0], Merged())
    Publisher(mine).publish(torch.zeros(DIMENSION), 1)
    assert job.claim("started")
    server = ServerThread(job)
    mine.grow()
    mine.close()
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in job.path.rglob("*")}
    assert {name for name, mode in modes.items() if mode != 0o600} == set()
    assert {"board", "job.json", "owner.lock", "0-0.words", "0-0.slot-1", "0-0.published", "started"} <= set(modes)
    assert stat.S_IMODE(job.path.stat().st_mode) == 0o700
    server.end()
    job.remove()


@pytest.mark.parametrize("mode", [0o770, 0o701, 0o755])
def test_shm_directory_accessible_to_other_users_is_rejected(job, mode):
    job.path.chmod(mode)
    with pytest.raises(ValueError, match="another user may have put files into it"):
        ShmDirectory.open(job.path)


def test_shm_directory_owned_by_another_user_is_rejected(job, monkeypatch):
    monkeypatch.setattr(os, "getuid", lambda: 12345)
    with pytest.raises(ValueError, match=r"of user .* expected a directory that you \(user 12345\) own"):
        ShmDirectory.open(job.path)


def test_shm_symlinks_are_rejected_and_their_targets_untouched(job, tmp_path):
    link = root() / "gosgd-link"
    (tmp_path / "thesis.txt").touch()
    link.symlink_to(tmp_path)
    assert remove_stale() == []
    assert (tmp_path / "thesis.txt").exists()
    link.unlink()
    link.symlink_to(job.path)
    with pytest.raises(ValueError, match=r"expected a directory that you \(user \d+\) own"):
        ShmDirectory.open(link)
    link.unlink()
    (job.path / "0-0.words").symlink_to(tmp_path / "thesis.txt")
    with pytest.raises(OSError, match=r"0-0\.words"):
        SharedMemory(job, 0, VectorSpec(DIMENSION, slots=1))
    assert not any(JobMembers(job).open(A))
