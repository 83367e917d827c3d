"""Tests which GPUs are assigned to the workers, on emulated machines with various GPUs and drivers."""

import contextlib
import json
import logging.handlers
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.commands import Command, environment
from support.gpus import gosgd_with_forks
from support.remote_objects import RemoteError, in_new_process, reaped

from gosgd.configs import load
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.devices.device_assignment import assign_device, find_accelerators
from gosgd.gossip.runtime.job import Job
from gosgd.launch.jobs.memory_check import _optimizer_state_bytes
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.device_and_threads import describe_devices

pytestmark = pytest.mark.gpu(only="stand-in")

H200, RTX, K80 = ("NVIDIA H200", "9.0"), ("NVIDIA GeForce RTX 4090", "8.9"), ("Tesla K80", "3.7")
OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 11040)"
NO_FABRIC_MANAGER = "Error 802: system not yet initialized"
MESSAGES = {
    OLD_DRIVER: f"{OLD_DRIVER}. Please update your GPU driver by downloading and installing a new version.",
    NO_FABRIC_MANAGER: "Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions before calling"
    f" NumCudaDevices() that might have already set an error? {NO_FABRIC_MANAGER}",
}
"""Maps the part of an error that gosgd should report to torch's full error message."""


def variables_of(gpus, error=""):
    names, capabilities = (",".join(gpu[column] for gpu in gpus) for column in (0, 1))
    variables = {"STANDIN_GPUS": str(len(gpus)), "STANDIN_NAMES": names, "STANDIN_CAPABILITY": capabilities}
    if error:
        variables["STANDIN_DRIVER_ERROR"] = f"{MESSAGES[error]}\n(Triggered internally at CUDAFunctions.cpp.)"
    return variables | {"PYTORCH_NVML_BASED_CUDA_CHECK": "0"}


@contextlib.contextmanager
def jobs_of(workers):
    directory = ShmDirectory.create(workers, workers)
    try:
        yield [Job(rank, workers, rank, directory, supervised=True) for rank in range(workers)]
    finally:
        directory.remove()


class Machine:
    """An emulated machine. It runs in its own process, because the CUDA driver enumerates GPUs only once."""

    def accelerators(self):
        return find_accelerators()

    def indices(self, workers, per_device="auto", more=0):
        return [assign_device(rank, workers, per_device).index for rank in range(workers + more)]

    def devices_and_warnings(self):
        handler = logging.handlers.BufferingHandler(10)
        logging.getLogger("gosgd").addHandler(handler)
        with jobs_of(2) as jobs:
            return [job.device() for job in jobs], [record.getMessage() for record in handler.buffer]

    def backends(self):
        chosen = []
        # Only record the backend, because one process cannot initialize two default groups.
        torch.distributed.init_process_group = lambda name, **options: chosen.append(name)
        with jobs_of(2) as jobs, ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda job: job.process_group(job.device()), jobs))
        return chosen

    def description(self, workers, memory):
        with jobs_of(workers) as jobs:
            return describe_devices(load("digits", [], RunConfig).config, jobs[0], memory)["setup"]

    def adam_bytes_and_use_of_cuda(self):
        run = load("digits", ["optimizer={name: adam}"], RunConfig).config
        return _optimizer_state_bytes(run, [torch.zeros(10, requires_grad=True)]), torch.cuda.is_initialized()


@pytest.fixture
def machine():
    """Return a function that starts a `Machine` with the given GPUs and returns a caller for its methods."""
    with reaped([]) as handles:

        def start(*gpus, error=""):
            handles.append(in_new_process(Machine, **variables_of(gpus, error)))
            handles[-1].answer()
            return handles[-1].ask

        yield start


def test_each_worker_has_the_gpu_of_its_local_rank(machine):
    assert machine(*[H200] * 4)("indices", 4) == [0, 1, 2, 3]


def test_without_accelerators_workers_are_on_the_cpu(machine):
    ask = machine()
    assert (ask("indices", 2), str(ask("accelerators"))) == ([None, None], "the CPU")


def test_extra_workers_share_gpus_round_robin(machine):
    assert machine(*[H200] * 3)("indices", 4) == [0, 1, 2, 0]


def test_workers_per_device_is_honored_or_rejected_if_too_low(machine):
    ask = machine(H200, H200)
    assert ask("indices", 4, 2) == [0, 0, 1, 1]
    with pytest.raises(RemoteError, match="workers_per_device: got 1 for 5 workers on 2 H200, expected at least 3 or"):
        ask("indices", 5, 1)


def test_late_joining_workers_get_gpus_round_robin(machine):
    ask = machine(H200, H200)
    assert ask("indices", 2, "auto", 2) == ask("indices", 2, 1, 2) == [0, 1, 0, 1]


@pytest.mark.parametrize("error", [OLD_DRIVER, NO_FABRIC_MANAGER])
def test_cuda_init_failure_falls_back_to_cpu_and_warns_once(machine, error):
    devices, warnings = machine(H200, H200, error=error)("devices_and_warnings")
    assert (devices, warnings) == ([torch.device("cpu")] * 2, [f"not used: 2 GPUs: {error}"])


def test_gpus_with_unsupported_architecture_are_skipped(machine):
    ask = machine(K80, H200, ("NVIDIA B300", "10.3"), ("of 2030", "13.0"))
    assert ask("accelerators").names == {1: "NVIDIA H200", 3: "of 2030"}, "which runs PTX"
    assert ask("indices", 3) == [1, 3, 1]
    assert ask("accelerators").unusable.startswith("Tesla K80: torch 2.")


@pytest.mark.parametrize(("gpus", "backend"), [(2, "nccl"), (1, "gloo"), (0, "gloo")])
def test_collective_operations_use_nccl_if_each_worker_has_a_gpu_of_its_own(machine, gpus, backend):
    assert machine(*[H200] * gpus)("backends") == [backend] * 2


@pytest.mark.parametrize(
    ("workers", "gpus", "error", "memory", "devices", "remark"),
    [
        (4, [], "", "shared memory", "the CPU", ""),
        (4, [H200], "", "GPU memory (verified)", "1 H200 (shared)", ""),
        (8, [RTX] * 8, "", "host memory", "8 GeForce RTX 4090", ""),
        (4, [H200], OLD_DRIVER, "shared memory", "the CPU", f"; not used: 1 GPU: {OLD_DRIVER}"),
    ],
)
def test_startup_message_lists_devices_in_use(machine, workers, gpus, error, memory, devices, remark):
    said = machine(*gpus, error=error)("description", workers, memory)
    assert said == f"{workers} workers on {devices}, messages in {memory}, precision auto{remark}"


def test_adam_memory_estimate_does_not_initialize_cuda(machine):
    assert machine(H200)("adam_bytes_and_use_of_cuda") == machine()("adam_bytes_and_use_of_cuda")


def test_outdated_driver_falls_back_to_cpu_with_one_line_notice(tmp_path):
    words = ["train", "digits", "--workers=1", "train={steps: 5}", "run.dir=run"]
    with Command(tmp_path, words, environment() | variables_of([H200], OLD_DRIVER), gosgd_with_forks) as process:
        _, err = process.communicate()
    assert process.returncode == 0, err
    setup = json.loads((tmp_path / "run" / "env.json").read_text())["setup"]
    assert err == f"{setup}\n"
    assert re.fullmatch(rf"1 worker on the CPU.*; not used: 1 GPU: {re.escape(OLD_DRIVER)}", setup)
