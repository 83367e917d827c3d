"""Assignment of GPUs to workers, with a simulated driver."""

import logging
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.simulated_gpus import H200, K80, NO_FABRIC_MANAGER, OLD_DRIVER, Gpu, simulate

from gosgd.configs.support.errors import UserError
from gosgd.gossip.devices.device_assignment import find_accelerators, own_device
from gosgd.gossip.job import Job
from gosgd.gossip.membership.job_directory import JobDirectory


@pytest.fixture
def machine(monkeypatch):
    """Lets torch see the GPUs that a test names."""
    yield lambda *gpus, error="": simulate(monkeypatch, gpus, error)
    monkeypatch.undo()
    find_accelerators.cache_clear()


def indices(workers: int, *per_device, more: int = 0) -> list[int | None]:
    return [own_device(rank, workers, *per_device).index for rank in range(workers + more)]


def test_each_worker_has_the_gpu_of_its_local_rank(machine):
    machine(*[H200] * 4)
    assert [own_device(rank, 4) for rank in range(4)] == [torch.device("cuda", index) for index in range(4)]


def test_without_accelerators_workers_are_on_the_cpu(machine):
    machine()
    assert own_device(7, 8) == torch.device("cpu")
    assert str(find_accelerators()) == "the CPU"


def test_more_workers_than_gpus_share_all_of_them(machine):
    machine(*[H200] * 3)
    assert indices(4) == [0, 1, 2, 0]


def test_workers_share_as_many_gpus_as_asked_for_and_are_told_when_that_is_impossible(machine):
    machine(H200, H200)
    assert indices(4, 2) == [0, 0, 1, 1]
    with pytest.raises(
        UserError, match=r"workers_per_device: got 1 for 5 workers on 2 H200, expected at least 3 or auto"
    ):
        own_device(2, 5, 1)


def test_a_worker_that_joins_later_takes_a_gpu_in_turn(machine):
    machine(H200, H200)
    assert indices(2, more=2) == indices(2, 1, more=2) == [0, 1, 0, 1]


@pytest.mark.parametrize("error", [OLD_DRIVER, NO_FABRIC_MANAGER])
def test_gpus_that_cuda_cannot_initialise_leave_the_cpu(machine, error):
    machine(H200, H200, error=error)
    assert own_device(0, 1) == torch.device("cpu")
    assert find_accelerators().unusable == f"2 GPUs: {error}"


def test_gpus_without_kernels_are_left_out_and_the_others_used(machine):
    machine(K80, H200, Gpu("NVIDIA B300", (10, 3)), Gpu("of 2030", (13, 0)))
    assert find_accelerators().names == {1: "NVIDIA H200", 3: "of 2030"}, "which runs PTX"
    assert indices(3) == [1, 3, 1]
    assert find_accelerators().unusable.startswith("Tesla K80: torch 2.")


def test_a_loop_of_ones_own_is_told_once_which_gpus_are_not_used(machine, caplog):
    machine(H200, error=OLD_DRIVER)
    directory = JobDirectory.create(2, 2)
    with caplog.at_level(logging.WARNING, "gosgd"):
        devices = [Job(rank, 2, rank, directory, supervised=True).device() for rank in range(2)]
    directory.remove()
    assert devices == [torch.device("cpu")] * 2
    assert [record.message for record in caplog.records] == [f"not used: 1 GPU: {OLD_DRIVER}"]


@pytest.mark.parametrize(("gpus", "backend"), [(2, "nccl"), (1, "gloo"), (0, "gloo")])
def test_collective_operations_use_nccl_if_each_worker_has_a_gpu_of_its_own(machine, monkeypatch, gpus, backend):
    machine(*[H200] * gpus)
    chosen = []
    monkeypatch.setattr(torch.distributed, "init_process_group", lambda name, **options: chosen.append(name))
    directory = JobDirectory.create(2, 2)
    jobs = [Job(rank, 2, rank, directory, supervised=True) for rank in range(2)]
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda job: job.process_group(job.device()), jobs))
    directory.remove()
    assert chosen == [backend] * 2
