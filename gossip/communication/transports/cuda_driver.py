"""Calls of the CUDA driver through ctypes, in the context that torch uses.

The driver reports an error to its caller only. The CUDA runtime, which torch uses, also keeps the error, and torch
raises it at the next kernel.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator
from typing import Any

import torch

_ALREADY_LOCKED = 712
_PORTABLE = 1
"""Memory is page-locked for all contexts, not only for the current one."""


class DriverError(OSError):
    """The driver refused a call; `errno` is its error number, if it gave one."""


class Driver:
    """The CUDA driver and torch's context of one GPU. Several threads may use it at once.

    Args:
        device: the GPU.

    Raises:
        DriverError: there is no CUDA driver.
    """

    def __init__(self, device: torch.device) -> None:
        number, self._context = ctypes.c_int(), ctypes.c_void_p()
        if device.type != "cuda":
            raise DriverError(f"no CUDA device: {device}")
        try:
            self.library: Any = ctypes.CDLL("libcuda.so.1")
        except OSError as error:
            raise DriverError(f"no CUDA driver: {error}") from None
        self.call("cuInit", ctypes.c_uint(0))
        self.call("cuDeviceGet", ctypes.byref(number), ctypes.c_int(device.index or 0))
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(self._context), number)

    @contextlib.contextmanager
    def current(self) -> Iterator[None]:
        """Use torch's context of this GPU in the calling thread."""
        self.call("cuCtxPushCurrent_v2", self._context)
        try:
            yield
        finally:
            self.call("cuCtxPopCurrent_v2", ctypes.byref(ctypes.c_void_p()))

    def bind(self) -> None:
        """Select torch's context of this GPU for the rest of the calling thread.

        `torch.cuda.set_device` does not: it takes GPU 0 as selected in a new thread, which has no context yet.
        """
        self.call("cuCtxSetCurrent", self._context)

    def call(self, name: str, *arguments: Any) -> None:
        """Call a function of the driver.

        Raises:
            DriverError: the function failed, or this driver does not have it.
        """
        try:
            result = getattr(self.library, name)(*arguments)
        except AttributeError as error:
            raise DriverError(f"the CUDA driver is too old: {error}") from None
        if result:
            text = ctypes.c_char_p()
            self.library.cuGetErrorName(result, ctypes.byref(text))
            raise DriverError(result, f"{name}: {(text.value or b'unknown').decode()}")

    def lock(self, address: int, size: int) -> bool:
        """Page-lock host memory, so that the GPU copies it without the processor.

        Returns:
            Whether the caller has to unlock it: not if another library, such as UCX, had locked it before.
        """
        try:
            with self.current():
                self.call(
                    "cuMemHostRegister_v2", ctypes.c_void_p(address), ctypes.c_size_t(size), ctypes.c_uint(_PORTABLE)
                )
        except DriverError as error:
            if error.errno != _ALREADY_LOCKED:
                raise
            return False
        return True

    def unlock(self, address: int) -> None:
        """Undo `lock`."""
        with self.current():
            self.call("cuMemHostUnregister", ctypes.c_void_p(address))
