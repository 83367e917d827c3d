"""Restarted workers leak no files, mappings or memory."""

import contextlib
import os
import resource
from pathlib import Path

import pytest
from support.members import Processes
from support.push_sum import push_sum
from support.remote_objects import RemoteError, fill_descriptor_gaps, in_new_process

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.open_file_limit import check_hard_limit
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

D = 64


@pytest.fixture
def directory():
    made = ShmDirectory.create(2, 1)
    yield made
    made.remove()


def enter(directory, rank):
    made = SharedMemory(directory, rank, VectorSpec(D, slots=2))
    made.appear()
    return made


def open_files(pid, directory):
    """Return how many of the job's files the process has open."""

    def of_the_job(link):
        with contextlib.suppress(FileNotFoundError):  # the descriptor was closed after the listing
            return link.readlink().is_relative_to(directory.path) and link.exists()

    return sum(map(bool, map(of_the_job, Path(f"/proc/{pid}/fd").iterdir())))


def test_worker_restarts_leak_no_file_descriptors():
    job = Processes(2)
    try:
        here, _ = job.found()
        counts = []
        for _ in range(3):
            for name in ("discover", "poll", "remove_dead"):
                here.ask(name)
            assert job.ledger().balanced
            counts.append([open_files(pid, job.directory) for pid in (here.pid, "self")])
            job.kill(1)
            job.join(1).ask("discover")
        assert counts[1] == counts[2]
    finally:
        job.end()


def test_close_releases_file_descriptors():
    job = Processes(2)
    try:
        here, _ = job.found()
        watching = open_files(here.pid, job.directory)
        here.ask("close")
        assert open_files(here.pid, job.directory) < watching
        watching = open_files("self", job.directory)
        assert not job.view.dead(WorkerId(1, 0))
        assert open_files("self", job.directory) > watching
        job.view.close()
        assert open_files("self", job.directory) == watching
        assert not job.view.dead(WorkerId(1, 0))
    finally:
        job.end()


def test_shared_state_of_exited_worker_stays_readable_after_its_rank_is_reused(directory):
    view, here = JobMembers(directory), enter(directory, 0)
    for age in range(3):
        there = enter(directory, 1)
        words = view.open(there.me)
        there.words[control_block.PROCESS_STEPS] = age
        assert words[control_block.PROCESS_STEPS] == age
        there.words[control_block.STATE] = State.GONE
        there.close()
        del words
    last = enter(directory, 1)
    assert view.generations() == [1, 4]
    assert [view.open(WorkerId(1, age))[control_block.PROCESS_STEPS] for age in range(3)] == [0, 1, 2]
    assert [view.open(WorkerId(1, age)).readonly for age in range(4)] == [True, True, True, False]
    last.words[control_block.PROCESS_STEPS] = 7
    assert view.open(last.me)[control_block.PROCESS_STEPS] == 7
    here.close()
    last.close()


def test_restart_keeps_newest_complete_published_weights(directory):
    shown = []
    for complete in (True, True, False, False):
        member = enter(directory, 1)
        member.publication(member.me, create=True)
        member.words[control_block.PUBLISH_COUNT] = int(complete)
        member.close()
        shown.append({int(path.name[2]) for path in directory.path.glob("*.published")})
    assert shown == [{0}, {0, 1}, {1, 2}, {1, 3}]


def test_active_worker_deletes_weights_published_before_its_restart(directory):
    """If the old file stayed, each restart would use more shared memory than was planned for the job."""
    for _ in range(2):
        member = enter(directory, 1)
        member.words[control_block.STATE] = State.ACTIVE
        member.publication(member.me, create=True)
        member.words[control_block.PUBLISH_COUNT] = 1
        member.close()
    assert [path.name for path in directory.path.glob("*.published")] == ["1-1.published"]


class Interrupted(WorkerId):
    """A worker ID whose comparison calls `meanwhile`, to simulate a message buffer being added at that moment."""

    def __eq__(self, other):
        self.meanwhile()
        return super().__eq__(other)

    __hash__ = WorkerId.__hash__


def test_discarding_dead_worker_buffers_is_safe_during_pool_growth(directory):
    here = enter(directory, 0)

    def grow():
        here.grow()
        here._allocator_thread.join()

    gone = Interrupted(1, 0)
    gone.meanwhile = grow
    here.discard(gone)
    assert here.slots() > 2
    here.close()


def test_memory_fence_runs_before_worker_announces_itself_to_peers(directory, monkeypatch):
    """The fence matters on CPUs that reorder stores."""
    order = []
    here = SharedMemory(directory, 0, VectorSpec(D, slots=1))
    monkeypatch.setattr(here, "_fence", lambda: order.append(here.board[0]))
    here.appear()
    assert (order, here.board[0]) == ([0], 1)
    here.close()


def test_too_many_open_files_is_not_mistaken_for_peer_failure(directory, monkeypatch):
    def full(path, size, create=False):
        raise OSError(24, "Too many open files")

    there, view = enter(directory, 1), JobMembers(directory)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="Too many"):
        patch.setattr("gosgd.gossip.communication.membership.host_members.map_file", full)
        view.open(there.me)
    assert view.open(there.me)[control_block.STATE] == State.STARTING
    there.close()


def test_too_many_open_files_on_receive_raises_without_excluding_sender(directory, monkeypatch):
    def full(path, size, create=False, load=True):
        raise OSError(24, "Too many open files")

    members = [enter(directory, rank) for rank in range(2)]
    for member in members:
        member.words[control_block.STATE] = State.ACTIVE
    sender, receiver = (push_sum(member, TOTAL_MASS // 2) for member in members)
    for worker in (sender, receiver):
        worker.discover()
    assert sender.push(sender.queue.peers[0], 1, 1)
    monkeypatch.setattr("gosgd.gossip.communication.transports.slot_storage.map_file", full)
    with pytest.raises(OSError, match="Too many"):
        receiver.receive()
    assert receiver.queue.peers[0].valid
    for member in members:
        member.close()


class Cramped:
    """A process that may open only a few more files."""

    def __init__(self, path: str, more: int, at_most: int | None) -> None:
        self.directory = ShmDirectory.open(path)
        used = fill_descriptor_gaps()
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1] if at_most is None else used + at_most
        resource.setrlimit(resource.RLIMIT_NOFILE, (used + more, most))

    def fill(self, files: int) -> int:
        """Connect to one peer, open `files` more descriptors, and return the resulting soft open-file limit."""
        with contextlib.closing(enter(self.directory, 0)) as member:
            member.open(WorkerId(1, 0))
            for _ in range(files):
                os.dup(0)
            assert not member.dead(WorkerId(1, 0))
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]

    def foresee(self, most: int, workers: int) -> None:
        """Set the open-file limit to `most`, and run the start-up check for `workers` workers with 4 slots each."""
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        check_hard_limit(workers, slots=4)


def test_worker_increases_soft_open_file_limit(directory):
    there, hard = enter(directory, 1), resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    process = in_new_process(Cramped, str(directory.path), 2, None)
    process.answer()
    assert process.ask("fill", 50) == (65536 if hard == resource.RLIM_INFINITY else min(hard, 65536))
    process.end()
    there.close()


def test_reaching_hard_open_file_limit_raises_with_ulimit_hint(directory):
    there = enter(directory, 1)
    process = in_new_process(Cramped, str(directory.path), 2, 3)
    process.answer()
    with pytest.raises(RemoteError, match=r"open files, the limit of this process.*raise the hard limit \(ulimit -Hn"):
        process.ask("fill", 0)
    process.end()
    there.close()


def test_open_file_limit_too_low_for_worker_count_is_rejected_early(directory):
    process = in_new_process(Cramped, str(directory.path), 2, None)
    process.answer()
    process.ask("foresee", 49, 4)
    with pytest.raises(RemoteError, match=r"got a hard limit of 49 open files .*, expected 56 or more for 5 workers"):
        process.ask("foresee", 49, 5)
    process.end()
