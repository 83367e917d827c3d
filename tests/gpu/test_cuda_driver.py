"""Tests gosgd's direct calls to the CUDA driver API."""

import ctypes
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.remote_objects import in_new_process, reaped

from gosgd.gossip.communication.transports.cuda_driver import Driver, DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc, get_cuda_ipc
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


class Reader:
    def last_of(self, handle):
        ipc = CudaIpc(GPU)
        mapped = ipc.map(handle, ELEMENTS, torch.float16)
        value = mapped[-1].item()
        ipc.unmap(mapped)
        return value


def test_ipc_memory_can_be_allocated_mapped_by_peer_and_freed():
    ipc = CudaIpc(GPU)
    vector, handle = ipc.make(ELEMENTS, torch.float16)
    assert (len(handle), vector.numel(), vector.device) == (64, ELEMENTS, GPU)
    vector[-1] = 5
    torch.cuda.synchronize()
    with reaped([in_new_process(Reader)]) as (reader,):
        reader.answer()
        assert reader.ask("last_of", handle) == 5
    before = free_memory()
    ipc.free(vector)
    assert free_memory() >= before + 2 * ELEMENTS


@pytest.mark.gpu(only="stand-in")
def test_allocation_is_freed_when_ipc_is_unsupported(monkeypatch):
    monkeypatch.setenv("STANDIN_NO_IPC", "1")
    ipc = get_cuda_ipc(torch.zeros(1, device=GPU))
    before = free_memory()
    with pytest.raises(DriverError, match="cuIpcGetMemHandle: CUDA_ERROR_NOT_SUPPORTED"):
        ipc.make(1, torch.float32)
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
