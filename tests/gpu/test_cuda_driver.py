"""Tests gosgd's direct calls to the CUDA driver API."""

import ctypes
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import torch
from support.remote_objects import in_new_process, reaped

from gosgd.gossip.communication.transports.cuda_driver import Driver, DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc, get_cuda_ipc
from gosgd.gossip.communication.transports.descriptor_inbox import DescriptorInbox
from gosgd.gossip.communication.transports.remote.nixl import Agent

pytestmark = pytest.mark.gpu

GPU = torch.device("cuda", 0)
ELEMENTS = (1 << 31) + 3  # overflows a signed 32-bit integer


def free_memory():
    return torch.cuda.mem_get_info(GPU)[0]


def device_of_context(driver):
    """Return the GPU index of the calling thread's CUDA context, or None if it has no context."""
    device = ctypes.c_int()
    return None if driver.library.cuCtxGetDevice(ctypes.byref(device)) else device.value


def in_new_thread(function):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()


class Owner:
    def offer(self, directory):
        ipc, inbox = CudaIpc(GPU), DescriptorInbox(directory, "owner")
        self.vector = ipc.make(ELEMENTS, torch.float16)
        self.vector[-1] = 5
        torch.cuda.synchronize()
        assert inbox.connect("reader")
        inbox.send("reader", "weights", ipc.export(self.vector))


def test_shared_memory_outlives_its_killed_owner(tmp_path):
    with closing(DescriptorInbox(tmp_path, "reader")) as inbox, reaped([in_new_process(Owner)]) as (owner,):
        owner.answer()
        owner.ask("offer", tmp_path)
        owner.kill()
        torch.full((1 << 28,), 9.0, device=GPU)  # might reuse the memory if it had been freed
        (mapped,) = (CudaIpc(GPU).map(descriptor, ELEMENTS, torch.float16) for _, descriptor in inbox.receive())
    assert (mapped.numel(), mapped.device, mapped[-1].item()) == (ELEMENTS, GPU, 5)


@pytest.mark.gpu(only="stand-in")  # other processes change the free memory of a real GPU
def test_shared_memory_is_freed_with_its_last_view():
    ipc = get_cuda_ipc(torch.zeros(1, device=GPU))
    before = free_memory()
    view = ipc.make(1 << 20, torch.float32)[5:]
    assert free_memory() == before - (4 << 20)
    del view
    assert free_memory() == before


@pytest.mark.gpu(devices=2)
def test_network_thread_binds_cuda_context_of_worker_device():
    agent = object.__new__(Agent)
    agent._device = torch.device("cuda", 1)
    assert in_new_thread(lambda: agent.bind_thread() or device_of_context(Driver(GPU))) == 1


def test_host_memory_is_pinned_once_and_cuda_context_is_restored():
    def lock_and_unlock():
        driver, page = Driver(GPU), torch.zeros(1 << 12)
        assert driver.lock(page.data_ptr(), page.nbytes)
        assert not driver.lock(page.data_ptr(), page.nbytes)
        driver.unlock(page.data_ptr())
        with pytest.raises(DriverError, match="cuMemHostUnregister: CUDA_ERROR_HOST_MEMORY_NOT_REGISTERED"):
            driver.unlock(page.data_ptr())
        return device_of_context(driver)

    assert in_new_thread(lock_and_unlock) is None


def test_missing_driver_function_reports_outdated_driver():
    with pytest.raises(DriverError, match=r"the CUDA driver is too old: .*cuMemFuture"):
        Driver(GPU).call("cuMemFuture")
