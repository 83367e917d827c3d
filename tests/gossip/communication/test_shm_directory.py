"""The shared-memory directory: permissions, cleanup after a dead job, and liveness locks."""

import fcntl
import os
import signal
import stat
from pathlib import Path

import pytest
from support.launching import kill_all
from support.lock_holder import Holder
from support.remote_objects import answers, in_new_process, process_state, reaped, until

from gosgd.gossip.communication.membership import shm_directory
from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.liveness_locks import LockProbe, is_held, lock, unlock
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, map_file, remove_stale, root
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


@pytest.fixture
def job():
    made = ShmDirectory.create(3, 2)
    yield made
    made.remove()


def test_directory_is_owner_only_with_unguessable_name(job):
    assert stat.S_IMODE(job.path.stat().st_mode) == 0o700
    assert len(job.path.name) >= 24
    again = ShmDirectory.open(job.path)
    assert (again.capacity, again.founders, again.path) == (3, 2, job.path)


def test_remove_deletes_directory_and_is_idempotent(job):
    job.remove()
    assert not list(root().glob("*gosgd-*"))
    job.remove()


def test_directory_is_locked_against_tmpfiles_cleanup_until_removed(job):
    """systemd-tmpfiles skips a directory that it cannot lock."""
    directory = os.open(job.path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
    job.remove()
    fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(directory)


def test_open_reports_path_of_missing_directory(tmp_path):
    with pytest.raises(ValueError, match=f"got job directory {tmp_path}/none, which is unreadable here"):
        ShmDirectory.open(tmp_path / "none")


def test_create_reports_path_of_missing_shm_root(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSGD_SHM_DIR", str(tmp_path / "none"))
    with pytest.raises(ValueError, match=f"got shared-memory directory {tmp_path}/none, which does not exist"):
        ShmDirectory.create(1, 1)


def test_insufficient_space_reports_required_bytes_and_leaves_no_file(job):
    with pytest.raises(ValueError, match=r"expected 1,125,899,906,842,624 bytes; enlarge it .* or set GOSGD_SHM_DIR"):
        map_file(job.path / "huge", 1 << 50, create=True)
    assert not (job.path / "huge").exists()


def test_rank_can_be_reused_after_buffer_allocation_fails(job):
    with pytest.raises(ValueError, match=r"shared memory: got .* bytes free"):
        SharedMemory(job, 0, VectorSpec(1 << 48, slots=1))
    SharedMemory(job, 0, VectorSpec(8, slots=1)).close()


def test_lock_is_exclusive_until_unlocked(tmp_path):
    lock(tmp_path / "lock")
    assert LockProbe(tmp_path / "lock").held()
    with pytest.raises(FileExistsError):
        lock(tmp_path / "lock")
    unlock(tmp_path / "lock")
    probe = LockProbe(tmp_path / "lock")
    assert not probe.held()
    probe.close()


def test_lock_is_acquired_before_lock_file_becomes_visible(tmp_path, monkeypatch):
    really, seen = fcntl.lockf, []

    def take(*arguments):
        seen.append([file.name for file in tmp_path.glob("*.lock")])
        really(*arguments)

    monkeypatch.setattr(fcntl, "lockf", take)
    lock(tmp_path / "0-0.lock")
    assert seen == [[]]
    assert [file.name for file in tmp_path.iterdir()] == ["0-0.lock"]
    unlock(tmp_path / "0-0.lock")


def test_lock_stays_held_when_queried_and_is_released_when_owner_dies(tmp_path):
    """A forked child inherits the open file, but does not hold the lock."""
    path = tmp_path / "lock"
    with reaped([in_new_process(Holder, str(path))]) as (holder,):
        holder.answer()
        assert holder.ask("lock"), "the owner sees its own lock"
        child = holder.ask("fork_a_child")
        try:
            for _ in range(3):
                probe = LockProbe(path)
                assert probe.held()
                probe.close()
            holder.signal(signal.SIGSTOP)
            assert LockProbe(path).held(), "a stopped process is not dead"
            holder.kill()
            assert process_state(child) not in ("", "Z")
            assert not LockProbe(path).held()
        finally:
            os.kill(child, signal.SIGKILL)
            until(lambda: process_state(child) in ("", "Z"))


def test_kill_all_waits_for_locks_of_processes_with_threads(tmp_path):
    """The threads of a killed process exit in varying order, so the test repeats with several processes."""
    paths = [tmp_path / f"{index}.lock" for index in range(10)]
    with reaped([in_new_process(Holder, str(path)) for path in paths]) as holders:
        answers(holders)
        for holder, path in zip(holders, paths, strict=True):
            assert holder.ask("lock")
            holder.ask("start_threads", 4)
            kill_all([holder.pid])
            assert not is_held(path)


def test_remove_stale_deletes_only_directories_of_dead_jobs(job):
    with reaped([in_new_process(Holder, "")]) as (holder,):
        holder.answer()
        other = Path(holder.ask("make_a_job"))
        assert remove_stale() == []
        assert other.is_dir()
        holder.kill()
        assert remove_stale() == [other]
    assert not other.exists()
    assert job.path.is_dir()


def test_joining_worker_keeps_directory_alive_after_creator_dies():
    with reaped([in_new_process(Holder, "") for _ in range(2)]) as (creator, late):
        answers([creator, late])
        path = creator.ask("find_a_job", "token")
        assert late.ask("find_a_job", "token") == path
        creator.kill()
        assert remove_stale() == []
        late.kill()
        assert remove_stale() == [Path(path)]


def test_remove_stale_gives_half_created_directory_a_grace_period(job):
    building = root() / ".gosgd-half"
    building.mkdir()
    assert remove_stale() == []
    old = building.stat().st_mtime - 3600
    os.utime(building, (old, old))
    assert remove_stale() == [building]


def test_another_users_directory_is_never_touched(job, monkeypatch):
    stranger = root() / "gosgd-stranger"
    stranger.mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(os, "getuid", lambda: 12345)
        assert remove_stale() == []
    assert remove_stale() == [stranger]


def test_unallocated_shared_state_of_dead_worker_reads_as_zeros(job):
    """Simulate a process that was killed after creating its control block file, but before allocating it."""
    (job.path / "0-0.lock").touch()
    (job.path / "0-0.words").touch()
    again = SharedMemory(job, 0, VectorSpec(8, slots=1))
    again.appear()
    view = JobMembers(job)
    assert view.all_members() == [WorkerId(0, 0), WorkerId(0, 1)]
    assert view.dead(WorkerId(0, 0))
    assert not any(view.open(WorkerId(0, 0)))
    assert not view.dead(WorkerId(0, 1))
    again.close()
    assert JobMembers(job).dead(WorkerId(0, 1))


def test_workers_with_different_models_are_rejected(job):
    here = SharedMemory(job, 0, VectorSpec(8, slots=1, fingerprint=1))
    there = SharedMemory(job, 1, VectorSpec(8, slots=1, fingerprint=2))
    with pytest.raises(ValueError, match="expected the same model on every worker"):
        here.check(there.me)
    here.close()
    there.close()


def test_keyboard_interrupt_during_create_leaves_no_directory(monkeypatch):
    def interrupted(path):
        raise KeyboardInterrupt

    before = list(root().iterdir())
    monkeypatch.setattr(shm_directory, "lock", interrupted)
    with pytest.raises(KeyboardInterrupt):
        ShmDirectory.create(2, 2)
    assert list(root().iterdir()) == before


def test_parameter_server_lock_file_is_not_counted_as_worker_rank(job):
    holders = [in_new_process(Holder, str(job.path / name)) for name in ("central.lock", "1-0.lock")]
    with reaped(holders):
        for holder in holders:
            holder.answer()
            assert holder.ask("lock")
        assert job.ranks_in_use() == {1}
