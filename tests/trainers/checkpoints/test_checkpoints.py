"""Checkpoints of a worker: retention, write errors, damaged files, and selection for resuming."""

import os
import threading
from dataclasses import replace

import pytest
import torch
from support.commands import Command, environment
from support.interpreters import python
from support.small_checkpoints import ABOUT, path_of, save, state, steps
from support.small_disk import disk

from gosgd.trainers.checkpoints import selection
from gosgd.trainers.checkpoints.file_format import to_tensor_file
from gosgd.trainers.checkpoints.selection import (
    CHECKPOINTS_TO_KEEP,
    Checkpoints,
    CommonStep,
    check_checkpoint_numel,
    find_common_step,
)
from gosgd.trainers.checkpoints.tensor_file import TensorFile


def test_unserializable_state_is_logged_and_skips_only_that_checkpoint(tmp_path, caplog):
    checkpoints = Checkpoints(tmp_path, 0)
    assert checkpoints.save(replace(ABOUT, step=1), state())
    bad = state() | {"local": {"seen": {1, 2}}}
    assert not checkpoints.save(replace(ABOUT, step=2), bad)
    assert "got builtins.set in local.seen, expected None, bool, int" in caplog.text
    deep: list = []
    for _ in range(200):
        deep = [deep]
    assert not checkpoints.save(replace(ABOUT, step=3), state() | {"deep": deep})
    assert not checkpoints.save(replace(ABOUT, step=4), state() | {"sparse": torch.eye(3).to_sparse()})
    assert (steps(tmp_path, 0), checkpoints.failures, checkpoints.saved) == ([1], 3, 1)


class Bomb:
    def __reduce__(self):
        return os.system, ("exit 1",)


def test_pickles_fifos_and_directories_are_not_loaded_as_checkpoints(tmp_path, caplog):
    folder = tmp_path / "worker-0"
    folder.mkdir()
    torch.save({"vector": Bomb()}, path_of(tmp_path, 0, 1))
    os.mkfifo(path_of(tmp_path, 0, 2))
    path_of(tmp_path, 0, 3).mkdir()
    path_of(tmp_path, 0, 4).symlink_to(tmp_path / "nowhere")
    assert Checkpoints(tmp_path, 0).newest() is None
    assert find_common_step(tmp_path, 1) is None
    assert all(str(path_of(tmp_path, 0, step)) in caplog.text for step in (1, 2, 3, 4))


def test_corrupt_checkpoint_is_logged_and_skipped(tmp_path, caplog):
    for step in (1, 2):
        save(tmp_path, 0, step, value=step)
    damaged = path_of(tmp_path, 0, 2)
    damaged.write_bytes(damaged.read_bytes()[:-1] + b"\1")
    found = Checkpoints(tmp_path, 0).newest()
    assert found is not None
    assert (found[0].step, float(found[1]["vector"][0])) == (1, 1)
    assert f"{damaged}: its checksum is wrong" in caplog.text


def test_concurrently_deleted_checkpoint_is_not_reported_as_corrupt(tmp_path, monkeypatch, caplog):
    """This can happen because `gosgd train --join` reads the checkpoints of a running job."""
    save(tmp_path, 0, 2)
    listed = [(step, path_of(tmp_path, 0, step)) for step in (1, 2)]
    monkeypatch.setattr(selection, "_list_checkpoints", lambda *_: listed)
    check_checkpoint_numel(tmp_path, ABOUT.dimension)
    assert not caplog.text


def test_retention_keeps_newest_checkpoints_and_removes_stale_temp_files(tmp_path):
    for step in (10, 20, 100):
        save(tmp_path, 1, step)
    (tmp_path / "worker-1" / ".step-000000110.safetensors.77").write_bytes(b"half")
    checkpoints = Checkpoints(tmp_path, 1)
    assert steps(tmp_path, 1) == [20, 100]
    assert len(steps(tmp_path, 1)) == CHECKPOINTS_TO_KEEP
    found = checkpoints.newest()
    assert found is not None
    assert found[0].step == 100


def test_saving_removes_higher_step_checkpoints_of_previous_job(tmp_path):
    for step in (10, 20):
        save(tmp_path, 0, step)
    save(tmp_path, 0, 15, job=1)
    assert steps(tmp_path, 0) == [10, 15]


def test_existing_worker_loads_own_checkpoint_and_new_worker_loads_newest(tmp_path):
    for worker, step in ((0, 5), (2, 7), (10, 6)):
        save(tmp_path, worker, step)
    taken = {}
    for worker in (0, 2, 10, 11):
        found = Checkpoints(tmp_path, worker).newest()
        assert found is not None
        taken[worker] = (found[0].worker, found[0].step)
    assert taken == {0: (0, 5), 2: (2, 7), 10: (10, 6), 11: (2, 7)}


def test_worker_ignores_own_stale_checkpoint_from_earlier_job(tmp_path):
    """The run has three workers, is resumed with two, and is then resumed with three again."""
    for worker in (0, 1, 2):
        save(tmp_path, worker, 10)
    for worker in (0, 1):
        save(tmp_path, worker, 1000 + worker, job=1, workers=2)
    found = Checkpoints(tmp_path, 2).newest()
    assert found is not None
    assert (found[0].worker, found[0].step) == (1, 1001)


def test_worker_without_weight_exchange_does_not_resume_from_peer_checkpoint(tmp_path):
    """Worker 1 was killed before its first checkpoint, and worker 2 had finished before the run was resumed."""
    save(tmp_path, 2, 1000)
    save(tmp_path, 0, 800, job=1)
    found = [Checkpoints(tmp_path, worker, independent=True).newest() for worker in range(4)]
    assert [one and (one[0].worker, one[0].step) for one in found] == [(0, 800), None, (2, 1000), (0, 800)]


def test_resume_step_is_newest_step_saved_by_all_workers(tmp_path, caplog):
    """Worker 2 was killed before saving step 30, which the other workers have saved."""
    for worker, last in ((0, 30), (1, 30), (2, 20)):
        for step in range(10, last + 1, 10):
            save(tmp_path, worker, step, together=3)
    assert find_common_step(tmp_path, 3) == CommonStep(20, (0, 1, 2))
    damaged = path_of(tmp_path, 1, 20)
    damaged.write_bytes(damaged.read_bytes()[:100])
    assert find_common_step(tmp_path, 3) == CommonStep(10, (0, 1, 2))
    assert f"{damaged}: the file is truncated" in caplog.text
    assert "no intact checkpoints of a common step" not in caplog.text


def test_resume_uses_newest_step_if_no_step_was_saved_by_all_workers(tmp_path, caplog):
    assert find_common_step(tmp_path, 2) is None
    for worker, step in ((0, 20), (1, 20), (2, 10)):
        save(tmp_path, worker, step)
    assert find_common_step(tmp_path, 3) == CommonStep(20, (0, 1, 0))
    assert "from step 20, with the checkpoints of workers 0, 1" in caplog.text


@pytest.mark.parametrize("workers", [2, 5])
def test_changed_world_size_resumes_from_newest_checkpoint(tmp_path, caplog, workers):
    for worker in (0, 1, 2):
        save(tmp_path, worker, 20)
    save(tmp_path, 2, 30)
    assert find_common_step(tmp_path, workers) == CommonStep(30, (2,) * workers)
    assert "from step 30, with the checkpoints of workers 2" in caplog.text


def test_resume_does_not_mix_same_step_checkpoints_from_different_jobs(tmp_path):
    """Worker 0's checkpoint of step 30 is from an earlier job, and the run was then resumed from step 20."""
    for worker, step, job in ((0, 30, 0), (0, 20, 1), (1, 20, 1), (1, 30, 1)):
        about = replace(ABOUT, worker=worker, step=step, job=job, workers=2)
        to_tensor_file(about, state()).write(path_of(tmp_path, worker, step))
    assert find_common_step(tmp_path, 2) == CommonStep(20, (0, 1))


def test_pruning_keeps_last_step_saved_by_all_workers_when_one_worker_is_far_ahead(tmp_path):
    for step in (1, 2):
        for worker in (0, 1):
            save(tmp_path, worker, step, workers=2, together=2)
    for step in range(3, 45):
        save(tmp_path, 0, step, workers=2, together=2)
    assert steps(tmp_path, 0) == [1, 2, *range(13, 45)]
    assert find_common_step(tmp_path, 2) == CommonStep(2, (0, 1))
    save(tmp_path, 1, 44, workers=2, together=2)
    assert steps(tmp_path, 1) == [2, 44]


def test_a_full_disk_keeps_the_last_good_checkpoint_and_training_continues(tmp_path):
    """A file-size limit simulates a full disk: writes fail in the middle of the file."""
    program = """
import resource, signal, sys, torch
from pathlib import Path
from dataclasses import replace
from support.small_checkpoints import ABOUT
from gosgd.trainers.checkpoints.selection import Checkpoints
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
checkpoints = Checkpoints(Path(sys.argv[1]), 0)
about = replace(ABOUT, dimension=100_000)
assert checkpoints.save(replace(ABOUT, step=1), {"vector": torch.zeros(64)})
resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, resource.RLIM_INFINITY))
for step in (2, 3):
    assert not checkpoints.save(replace(about, step=step), {"vector": torch.zeros(100_000)})
assert checkpoints.newest()[0].step == 1
print([path.name for path in (Path(sys.argv[1]) / "worker-0").iterdir()], checkpoints.failures)
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
assert checkpoints.save(replace(about, step=4), {"vector": torch.zeros(100_000)})
"""
    with Command(tmp_path, ["-c", program, str(tmp_path)], environment(), python) as process:
        out, err = process.communicate()
    assert process.returncode == 0, err
    assert out.strip() == "['step-000000001.safetensors'] 2"
    assert [err.count(f"checkpoint of step {step} not written, training continues") for step in (2, 3)] == [
        1,
        1,
    ]
    assert steps(tmp_path, 0) == [1, 4]


def test_async_save_snapshots_state_and_logs_delay_of_next_save(tmp_path, caplog, monkeypatch):
    checkpoints = Checkpoints(tmp_path, 0)
    vector = torch.ones(64)
    gate = threading.Event()
    write = TensorFile.write

    def wait_and_write(self, path) -> None:
        gate.wait()
        write(self, path)

    monkeypatch.setattr(TensorFile, "write", wait_and_write)
    assert checkpoints.save(replace(ABOUT, step=1), {"vector": vector}, wait=False)
    vector.fill_(2)
    assert checkpoints.saved == -1
    finish = Checkpoints.finish

    def open_the_gate_and_finish(self) -> None:
        threading.Timer(0.1, gate.set).start()
        finish(self)

    monkeypatch.setattr(Checkpoints, "finish", open_the_gate_and_finish)
    monkeypatch.setattr("gosgd.trainers.checkpoints.selection._SLOW_WRITE_WARNING_S", 0.05)
    assert checkpoints.save(replace(ABOUT, step=2), {"vector": vector})
    assert "the checkpoint of step 2 was delayed by" in caplog.text
    assert [float(checkpoints.read(step, 0)[1]["vector"][0]) for step in (1, 2)] == [1, 2]


def test_resume_prefers_newer_checkpoints_even_if_saved_with_different_world_size(tmp_path):
    for worker in range(4):
        save(tmp_path, worker, 1000, workers=4, together=4)
    for worker in range(2):
        save(tmp_path, worker, 2000, job=1, workers=2, together=2)
    assert find_common_step(tmp_path, 4) == CommonStep(2000, (0, 1, 0, 0))


def test_resume_prefers_newer_async_checkpoints_over_older_step_saved_by_all_workers(tmp_path):
    for worker, step in ((0, 1900), (1, 2100)):
        save(tmp_path, worker, 1000, workers=2, job_step=1000)
        save(tmp_path, worker, step, workers=2, job=1, job_step=2000 - worker)
    assert find_common_step(tmp_path, 2) == CommonStep(1900, (0, 0))


def test_resume_prefers_checkpoint_of_latest_job_over_older_one_with_higher_local_step(tmp_path):
    save(tmp_path, 2, 2500, job_step=1000)
    save(tmp_path, 0, 1400, workers=2, job=1, job_step=1500)
    assert find_common_step(tmp_path, 2) == CommonStep(1400, (0, 0))


def test_worker_that_left_early_resumes_from_newest_peer_checkpoint(tmp_path):
    save(tmp_path, 0, 9_000, job_step=10_000)
    save(tmp_path, 1, 7_000, job_step=7_000)
    save(tmp_path, 2, 11_000, job_step=9_950)
    found = [Checkpoints(tmp_path, worker, interval=500).newest() for worker in range(3)]
    assert [about.worker for about, _ in found] == [0, 0, 2]


def test_the_later_of_two_checkpoints_within_one_global_step_is_resumed(tmp_path):
    for step in (6, 7):
        save(tmp_path, 0, step, job_step=3, weights_step=3)
    checkpoints = Checkpoints(tmp_path, 0)
    for load in (checkpoints.newest, checkpoints.load_newest_own, checkpoints.furthest):
        assert load()[0].step == 7


def test_a_worker_keeps_its_own_state_if_a_peer_has_saved_later_by_the_clock(tmp_path):
    save(tmp_path, 0, 9_000, job_step=9_000)
    save(tmp_path, 1, 5_000, job_step=5_000)
    assert Checkpoints(tmp_path, 1, interval="auto").newest()[0].worker == 1


def test_a_disk_with_room_for_two_checkpoints_suffices():
    with disk(kibibytes=1000) as folder:
        checkpoints = Checkpoints(folder, 0)
        for step in range(1, 5):
            assert checkpoints.save(replace(ABOUT, step=step), {"vector": torch.zeros(100_000)})
        assert steps(folder, 0) == [3, 4]


def test_few_automatic_checkpoints_are_kept_if_those_of_a_peer_never_appear(tmp_path):
    checkpoints = Checkpoints(tmp_path, 0, together=2, interval="auto")
    for step in range(1, 6):
        checkpoints.save(replace(ABOUT, step=step), state())
    assert steps(tmp_path, 0) == [4, 5]


def test_a_worker_without_memory_for_a_copy_waits_for_the_write(tmp_path, monkeypatch):
    monkeypatch.delattr(TensorFile, "copy_tensors")
    checkpoints = Checkpoints(tmp_path, 0, local_workers=2**50)
    assert checkpoints.save(replace(ABOUT, step=1), state(), wait=False)
    assert checkpoints.saved == 1


@pytest.mark.parametrize("resumes", [True, False], ids=["resumed", "restarted"])
def test_a_later_process_needs_no_room_for_a_third_checkpoint(resumes):
    with disk(kibibytes=1000) as folder:
        for step in range(1, 5):
            checkpoints = Checkpoints(folder, 0)
            if resumes:
                checkpoints.newest()
            about = replace(ABOUT, step=step, dimension=100_000)
            assert checkpoints.save(about, {"vector": torch.zeros(100_000)})
        assert steps(folder, 0) == [3, 4]


def test_the_only_intact_checkpoint_of_an_earlier_process_is_not_removed_to_make_room(tmp_path):
    for step in (1, 2):
        save(tmp_path, 0, step)
    damaged = path_of(tmp_path, 0, 2)
    damaged.write_bytes(damaged.read_bytes()[:-1] + b"\1")
    assert Checkpoints(tmp_path, 0).save(replace(ABOUT, step=3), state())
    assert steps(tmp_path, 0) == [1, 3]
