"""Shares GPU memory between the processes on a host, through the virtual memory functions of the CUDA driver.

CUDA frees such an allocation only when all its mappings and handles are gone, in all processes (see `cuMemRelease`). A
peer can therefore read it after its owner has died. With `cuIpcOpenMemHandle`, which torch's own sharing uses, that
would be undefined behaviour.
"""

import contextlib
import ctypes
import logging
import threading
import weakref

import torch
from torch import Tensor

from gosgd.gossip.communication.transports.cuda_driver import Driver, DriverError
from gosgd.utils.byte_sizes import size

_log = logging.getLogger("gosgd")

_PINNED = _ON_DEVICE = _FILE_DESCRIPTOR = 1  # the type, the location and the handle type of an allocation
_READ_WRITE = 3
_SUPPORTS_RDMA = 110  # a device attribute
_NO_FLAGS = ctypes.c_ulonglong(0)
_DLPACK_CUDA, _DLPACK_CPU = 2, 1  # device types in DLPack
_DL_DTYPES = {torch.float32: (2, 32), torch.float64: (2, 64), torch.float16: (2, 16), torch.bfloat16: (4, 16)}
_ALLOCATION_GRANULARITY = 1 << 21
"""The size of a GPU's pages. Allocations and mappings are multiples of it."""
_PEAK_MARGIN = 1.05
"""Later steps may need somewhat more memory than the earlier ones."""

_is_allowed = True  # cleared to disable CUDA IPC in this process


class _AllocationProperties(ctypes.Structure):
    """`CUmemAllocationProp`."""

    _fields_ = (
        ("type", ctypes.c_int),
        ("handle_types", ctypes.c_int),
        ("location_type", ctypes.c_int),
        ("device", ctypes.c_int),
        ("windows_metadata", ctypes.c_void_p),
        ("compression", ctypes.c_uint8),
        ("allows_rdma", ctypes.c_uint8),
        ("unused", ctypes.c_uint8 * 6),
    )


class CudaIpc:
    """Allocates shareable GPU memory and maps other processes' memory. Raises `DriverError` without a CUDA driver.

    A tensor from here is unmapped when its last view is dropped.
    """

    def __init__(self, device: torch.device) -> None:
        self.device, self._driver = device, Driver(device)
        self._handles: dict[int, ctypes.c_ulonglong] = {}  # by address

    def make(self, elements: int, dtype: torch.dtype) -> Tensor:
        """Allocate a 1-D tensor outside torch's caching allocator.

        Raises:
            DriverError: the GPU is out of memory, or training needs the memory.
        """
        nbytes = _whole_pages(elements, dtype)
        if nbytes > (spare_bytes := self._spare_bytes()):
            raise DriverError(f"{size(nbytes)} do not fit into the {size(spare_bytes)} that training leaves free")
        with self._driver.current():
            try:
                handle = self._create(nbytes)
            except DriverError:
                if threading.current_thread() is not threading.main_thread():
                    raise  # do not empty torch's cache from a background thread, because training is using it
                # Retry after releasing cached blocks, such as the parameters' storage from before flattening.
                torch.cuda.empty_cache()
                handle = self._create(nbytes)
            return self._map_handle(handle, elements, dtype)

    def _create(self, nbytes: int) -> ctypes.c_ulonglong:
        index, handle, supports_rdma = self.device.index or 0, ctypes.c_ulonglong(), ctypes.c_int()
        self._driver.call("cuDeviceGetAttribute", ctypes.byref(supports_rdma), _SUPPORTS_RDMA, index)
        properties = _AllocationProperties(_PINNED, _FILE_DESCRIPTOR, _ON_DEVICE, index, None, 0, supports_rdma.value)
        self._driver.call(
            "cuMemCreate", ctypes.byref(handle), ctypes.c_size_t(nbytes), ctypes.byref(properties), _NO_FLAGS
        )
        return handle

    def _spare_bytes(self) -> int:
        """Return the memory that would be free at the peak of torch's usage so far, even if its cache is empty now."""
        free_bytes, _ = torch.cuda.mem_get_info(self.device)
        peak_bytes = int(_PEAK_MARGIN * torch.cuda.max_memory_reserved(self.device))
        return max(0, free_bytes + torch.cuda.memory_reserved(self.device) - peak_bytes)

    def export(self, vector: Tensor) -> int:
        """Return a new file descriptor for a result of `make`. It keeps the memory allocated until it is closed."""
        descriptor, handle = ctypes.c_int(), self._handles[vector.data_ptr()]
        with self._driver.current():
            self._driver.call(
                "cuMemExportToShareableHandle", ctypes.byref(descriptor), handle, _FILE_DESCRIPTOR, _NO_FLAGS
            )
        return descriptor.value

    def map(self, descriptor: int, elements: int, dtype: torch.dtype) -> Tensor:
        """Map an exported tensor, which may be on another GPU, so that local kernels can read it directly.

        Raises:
            DriverError: peer access is unavailable.
        """
        handle = ctypes.c_ulonglong()
        with self._driver.current():
            self._driver.call(
                "cuMemImportFromShareableHandle", ctypes.byref(handle), ctypes.c_void_p(descriptor), _FILE_DESCRIPTOR
            )
            return self._map_handle(handle, elements, dtype)

    def _map_handle(self, handle: ctypes.c_ulonglong, elements: int, dtype: torch.dtype) -> Tensor:
        """Give an allocation an address on this GPU. The returned tensor owns the handle."""
        call, address, zero = self._driver.call, ctypes.c_uint64(), ctypes.c_size_t(0)
        nbytes = ctypes.c_size_t(_whole_pages(elements, dtype))
        with contextlib.ExitStack() as undo:
            undo.callback(call, "cuMemRelease", handle)
            call("cuMemAddressReserve", ctypes.byref(address), nbytes, zero, zero, _NO_FLAGS)
            undo.callback(call, "cuMemAddressFree", address, nbytes)
            call("cuMemMap", address, nbytes, zero, handle, _NO_FLAGS)
            undo.callback(call, "cuMemUnmap", address, nbytes)
            access = (ctypes.c_int * 3)(_ON_DEVICE, self.device.index or 0, _READ_WRITE)
            call("cuMemSetAccess", address, nbytes, access, ctypes.c_size_t(1))
            vector = as_tensor(address.value, elements, dtype, self.device)
            self._handles[address.value] = handle
            undo.callback(self._handles.pop, address.value)
            weakref.finalize(vector.untyped_storage(), self._unmap, undo.pop_all()).atexit = False
        return vector

    def _unmap(self, undo: contextlib.ExitStack) -> None:
        # The context is unusable at exit, after a CUDA error, and in a forked process.
        with contextlib.suppress(DriverError), self._driver.current():
            self._driver.call("cuCtxSynchronize")  # queued kernels may still use the memory
            undo.close()


def _whole_pages(elements: int, dtype: torch.dtype) -> int:
    return -(-elements * dtype.itemsize // _ALLOCATION_GRANULARITY) * _ALLOCATION_GRANULARITY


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
