"""ctypes bindings for the CUDA driver API, using torch's CUDA context.

The driver API only returns an error to its caller. The runtime API would also store the error, and torch would raise it
at the next kernel launch.
"""

import contextlib
import ctypes
from collections.abc import Iterator
from typing import Any

import torch

_ERROR_ALREADY_REGISTERED = 712
_MEMHOSTREGISTER_PORTABLE = 1  # pins the memory for all CUDA contexts, not only the current context


class DriverError(OSError):
    """A CUDA driver call failed. `errno` is the `CUresult` code, if there is one."""


class Driver:
    """Thread-safe access to the CUDA driver for one GPU. Raises `DriverError` if the driver is unavailable."""

    def __init__(self, device: torch.device) -> None:
        cu_device, self._context = ctypes.c_int(), ctypes.c_void_p()
        if device.type != "cuda":
            raise DriverError(f"no CUDA device: {device}")
        try:
            self.library: Any = ctypes.CDLL("libcuda.so.1")
        except OSError as error:
            raise DriverError(f"no CUDA driver: {error}") from None
        self.call("cuInit", ctypes.c_uint(0))
        self.call("cuDeviceGet", ctypes.byref(cu_device), ctypes.c_int(device.index or 0))
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(self._context), cu_device)

    @contextlib.contextmanager
    def current(self) -> Iterator[None]:
        """Temporarily make this GPU's primary context, which torch uses, current in the calling thread."""
        self.call("cuCtxPushCurrent_v2", self._context)
        try:
            yield
        finally:
            self.call("cuCtxPopCurrent_v2", ctypes.byref(ctypes.c_void_p()))

    def bind(self) -> None:
        """Make this GPU's primary context current for the lifetime of the calling thread.

        `torch.cuda.set_device(0)` is not enough: it is a no-op in a new thread, although that thread has no context.
        """
        self.call("cuCtxSetCurrent", self._context)

    def call(self, name: str, *arguments: Any) -> None:
        """Call a driver function. Raises `DriverError` if it fails or is missing from this driver version."""
        try:
            status_code = getattr(self.library, name)(*arguments)
        except AttributeError as error:
            raise DriverError(f"the CUDA driver is too old: {error}") from None
        if status_code:
            error_name = ctypes.c_char_p()
            self.library.cuGetErrorName(status_code, ctypes.byref(error_name))
            raise DriverError(status_code, f"{name}: {(error_name.value or b'unknown').decode()}")

    def lock(self, address: int, size: int) -> bool:
        """Pin host memory for asynchronous GPU copies.

        Returns False if another library, such as UCX, has already pinned it. The caller must not unpin it then.
        """
        try:
            with self.current():
                self.call(
                    "cuMemHostRegister_v2",
                    ctypes.c_void_p(address),
                    ctypes.c_size_t(size),
                    ctypes.c_uint(_MEMHOSTREGISTER_PORTABLE),
                )
        except DriverError as error:
            if error.errno != _ERROR_ALREADY_REGISTERED:
                raise
            return False
        return True

    def unlock(self, address: int) -> None:
        """Unpin host memory."""
        with self.current():
            self.call("cuMemHostUnregister", ctypes.c_void_p(address))
