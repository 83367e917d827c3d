"""CUDA IPC: GPU memory that other processes of the host map.

The driver is called directly. Memory exported by torch is counted in shared files that a killed process leaves behind,
cannot be exported from expandable segments in some versions, and ends with other tensors of the same block.
"""

from __future__ import annotations

import ctypes
import logging
import threading

import torch
from torch import Tensor

from gosgd.gossip.communication.transports.cuda_driver import Driver, DriverError

_log = logging.getLogger("gosgd")

_HANDLE_BYTES = 64
_LAZY_PEER_ACCESS = 1
_CUDA, _CPU = 2, 1  # device types in DLPack
_DTYPES = {torch.float32: (2, 32), torch.float64: (2, 64), torch.float16: (2, 16), torch.bfloat16: (4, 16)}
_BLOCK = 1 << 21
"""Bytes of the blocks that the driver allocates and exports; smaller memory may share a block with other data."""

_is_allowed = True


class _Handle(ctypes.Structure):
    _fields_ = (("reserved", ctypes.c_char * _HANDLE_BYTES),)


class CudaIpc:
    """Allocates memory of one GPU that other processes can map, and maps theirs.

    Args:
        device: the GPU.

    Raises:
        DriverError: there is no CUDA driver.
    """

    def __init__(self, device: torch.device) -> None:
        self.device, self._driver = device, Driver(device)

    def make(self, elements: int, dtype: torch.dtype) -> tuple[Tensor, bytes]:
        """A vector outside torch's memory pool, and the handle by which other processes map it.

        Raises:
            DriverError: there is too little memory.
        """
        pointer, handle = ctypes.c_uint64(), _Handle()
        size = -(-elements * dtype.itemsize // _BLOCK) * _BLOCK
        with self._driver.current():
            try:
                self._driver.call("cuMemAlloc_v2", ctypes.byref(pointer), ctypes.c_size_t(size))
            except DriverError:
                if threading.current_thread() is not threading.main_thread():
                    raise  # a slot is added during training, which needs the memory that torch keeps
                # torch keeps freed memory, such as that of the weights before they were flattened
                torch.cuda.empty_cache()
                self._driver.call("cuMemAlloc_v2", ctypes.byref(pointer), ctypes.c_size_t(size))
            try:
                self._driver.call("cuIpcGetMemHandle", ctypes.byref(handle), pointer)
            except DriverError:
                self._driver.call("cuMemFree_v2", pointer)
                raise
        return as_tensor(pointer.value, elements, dtype, self.device), bytes(handle)

    def free(self, vector: Tensor) -> None:
        """Free a vector from `make`, which no process may map any more."""
        with self._driver.current():
            self._driver.call("cuMemFree_v2", ctypes.c_uint64(vector.data_ptr()))

    def map(self, handle: bytes, elements: int, dtype: torch.dtype) -> Tensor:
        """A vector of another process, on this or another GPU; kernels of this GPU read it like their own memory.

        Raises:
            DriverError: this GPU cannot reach it, or its process has ended.
        """
        pointer = ctypes.c_uint64()
        with self._driver.current():
            given, flags = _Handle.from_buffer_copy(handle), ctypes.c_uint(_LAZY_PEER_ACCESS)
            self._driver.call("cuIpcOpenMemHandle_v2", ctypes.byref(pointer), given, flags)
        return as_tensor(pointer.value, elements, dtype, self.device)

    def unmap(self, vector: Tensor) -> None:
        """Release a vector from `map`."""
        with self._driver.current():
            self._driver.call("cuIpcCloseMemHandle", ctypes.c_uint64(vector.data_ptr()))


def use_host_memory() -> None:
    """Let all later exchanges of this process store their messages in host memory, whatever their options are."""
    global _is_allowed
    _is_allowed = False


def ipc_of(vector: Tensor) -> CudaIpc | None:
    """CUDA IPC of the GPU that a vector is on; None on other devices and, with a log entry, without a CUDA driver."""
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


class _DataType(ctypes.Structure):
    _fields_ = (("code", ctypes.c_uint8), ("bits", ctypes.c_uint8), ("lanes", ctypes.c_uint16))


class _ManagedTensor(ctypes.Structure):
    """DLPack's DLManagedTensor, followed by the shape of a vector."""

    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
        ("ndim", ctypes.c_int32),
        ("dtype", _DataType),
        ("shape", ctypes.c_void_p),
        ("strides", ctypes.c_void_p),
        ("byte_offset", ctypes.c_uint64),
        ("manager_ctx", ctypes.c_void_p),
        ("deleter", ctypes.c_void_p),
        ("length", ctypes.c_int64),
    )


def as_tensor(pointer: int, elements: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Memory at an address as a vector; the memory must outlive the tensor.

    Memory of a peer is given the device of the kernels that read it, because torch refuses to compute with tensors on
    two devices.
    """
    managed = _ManagedTensor()
    managed.data = pointer
    managed.device_type, managed.device_id = (_CPU, 0) if device.type == "cpu" else (_CUDA, device.index or 0)
    managed.ndim, managed.length = 1, elements
    managed.dtype = _DataType(*_DTYPES[dtype], 1)
    managed.shape = ctypes.addressof(managed) + _ManagedTensor.length.offset
    # torch reads the structure again when it frees the tensor, which may be after the last reference in Python.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(managed))
    new = ctypes.pythonapi.PyCapsule_New
    new.restype, new.argtypes = ctypes.py_object, [ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p]
    tensor: Tensor = torch.utils.dlpack.from_dlpack(new(ctypes.addressof(managed), b"dltensor", None))
    return tensor
