"""Shares GPU memory between the processes on a host with CUDA IPC.

The driver is called directly, because torch's IPC leaks reference-count files when a process is killed, cannot export
expandable segments in some versions, and ties a tensor's lifetime to other tensors in the same allocator block.
"""

import ctypes
import logging
import threading

import torch
from torch import Tensor

from gosgd.gossip.communication.transports.cuda_driver import Driver, DriverError
from gosgd.utils.byte_sizes import size

_log = logging.getLogger("gosgd")

_HANDLE_BYTES = 64
_LAZY_PEER_ACCESS = 1
_DLPACK_CUDA, _DLPACK_CPU = 2, 1  # device types in DLPack
_DL_DTYPES = {torch.float32: (2, 32), torch.float64: (2, 64), torch.float16: (2, 16), torch.bfloat16: (4, 16)}
_ALLOCATION_GRANULARITY = 1 << 21
"""The driver's allocation and export granularity. A smaller allocation may share its block with unrelated data."""
_PEAK_MARGIN = 1.05
"""Later steps may need somewhat more memory than the earlier ones."""

_is_allowed = True  # cleared to disable CUDA IPC in this process


class _IpcMemHandle(ctypes.Structure):
    _fields_ = (("reserved", ctypes.c_char * _HANDLE_BYTES),)


class CudaIpc:
    """Allocates shareable GPU memory and maps other processes' memory. Raises `DriverError` without a CUDA driver."""

    def __init__(self, device: torch.device) -> None:
        self.device, self._driver = device, Driver(device)

    def make(self, elements: int, dtype: torch.dtype) -> tuple[Tensor, bytes]:
        """Allocate a 1-D tensor outside torch's caching allocator, and return it with its IPC handle.

        Raises:
            DriverError: the GPU is out of memory, or training needs the memory.
        """
        pointer, handle = ctypes.c_uint64(), _IpcMemHandle()
        nbytes = -(-elements * dtype.itemsize // _ALLOCATION_GRANULARITY) * _ALLOCATION_GRANULARITY
        if nbytes > (spare_bytes := self._spare_bytes()):
            raise DriverError(f"{size(nbytes)} do not fit into the {size(spare_bytes)} that training leaves free")
        with self._driver.current():
            try:
                self._driver.call("cuMemAlloc_v2", ctypes.byref(pointer), ctypes.c_size_t(nbytes))
            except DriverError:
                if threading.current_thread() is not threading.main_thread():
                    raise  # do not empty torch's cache from a background thread, because training is using it
                # Retry after releasing cached blocks, such as the parameters' storage from before flattening.
                torch.cuda.empty_cache()
                self._driver.call("cuMemAlloc_v2", ctypes.byref(pointer), ctypes.c_size_t(nbytes))
            try:
                self._driver.call("cuIpcGetMemHandle", ctypes.byref(handle), pointer)
            except DriverError:
                self._driver.call("cuMemFree_v2", pointer)
                raise
        return as_tensor(pointer.value, elements, dtype, self.device), bytes(handle)

    def _spare_bytes(self) -> int:
        """Return the memory that would be free at the peak of torch's usage so far, even if its cache is empty now."""
        free_bytes, _ = torch.cuda.mem_get_info(self.device)
        peak_bytes = int(_PEAK_MARGIN * torch.cuda.max_memory_reserved(self.device))
        return max(0, free_bytes + torch.cuda.memory_reserved(self.device) - peak_bytes)

    def free(self, vector: Tensor) -> None:
        """Free a tensor allocated by `make`. No other process may still have it mapped."""
        with self._driver.current():
            self._driver.call("cuMemFree_v2", ctypes.c_uint64(vector.data_ptr()))

    def map(self, handle: bytes, elements: int, dtype: torch.dtype) -> Tensor:
        """Map another process's tensor, which may be on another GPU, so that local kernels can read it directly.

        Raises:
            DriverError: peer access is unavailable, or the owning process has exited.
        """
        pointer = ctypes.c_uint64()
        with self._driver.current():
            ipc_handle, flags = _IpcMemHandle.from_buffer_copy(handle), ctypes.c_uint(_LAZY_PEER_ACCESS)
            self._driver.call("cuIpcOpenMemHandle_v2", ctypes.byref(pointer), ipc_handle, flags)
        return as_tensor(pointer.value, elements, dtype, self.device)

    def unmap(self, vector: Tensor) -> None:
        with self._driver.current():
            self._driver.call("cuIpcCloseMemHandle", ctypes.c_uint64(vector.data_ptr()))


def use_host_memory() -> None:
    """Disable CUDA IPC, so that transports created later in this process send weights through host memory."""
    global _is_allowed
    _is_allowed = False


def get_cuda_ipc(vector: Tensor) -> CudaIpc | None:
    """Return a `CudaIpc` for the tensor's GPU, or None if it is not on CUDA or IPC is disabled or unavailable."""
    if vector.device.type != "cuda" or not _is_allowed:
        return None
    try:
        return CudaIpc(vector.device)
    except DriverError as error:
        _log.warning(
            "the memory of %s cannot be shared between workers (CUDA IPC), so their messages go through host"
            " memory: %s",
            vector.device,
            error,
        )
        return None


class _DLDataType(ctypes.Structure):
    _fields_ = (("code", ctypes.c_uint8), ("bits", ctypes.c_uint8), ("lanes", ctypes.c_uint16))


class _ManagedTensor(ctypes.Structure):
    """DLPack's DLManagedTensor, with an extra field that stores the 1-D shape."""

    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
        ("ndim", ctypes.c_int32),
        ("dtype", _DLDataType),
        ("shape", ctypes.c_void_p),
        ("strides", ctypes.c_void_p),
        ("byte_offset", ctypes.c_uint64),
        ("manager_ctx", ctypes.c_void_p),
        ("deleter", ctypes.c_void_p),
        ("length", ctypes.c_int64),
    )


def as_tensor(pointer: int, elements: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Wrap a raw pointer as a 1-D tensor without copying. The memory must outlive the tensor.

    For memory on a peer GPU, pass the local device, because torch rejects operations that mix devices.
    """
    dl_tensor = _ManagedTensor()
    dl_tensor.data = pointer
    dl_tensor.device_type, dl_tensor.device_id = (
        (_DLPACK_CPU, 0) if device.type == "cpu" else (_DLPACK_CUDA, device.index or 0)
    )
    dl_tensor.ndim, dl_tensor.length = 1, elements
    dl_tensor.dtype = _DLDataType(*_DL_DTYPES[dtype], 1)
    dl_tensor.shape = ctypes.addressof(dl_tensor) + _ManagedTensor.length.offset
    # Leak the struct on purpose: torch reads it when freeing the tensor, possibly after Python has dropped it.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(dl_tensor))
    new_capsule = ctypes.pythonapi.PyCapsule_New
    new_capsule.restype, new_capsule.argtypes = ctypes.py_object, [ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p]
    tensor: Tensor = torch.utils.dlpack.from_dlpack(new_capsule(ctypes.addressof(dl_tensor), b"dltensor", None))
    return tensor
