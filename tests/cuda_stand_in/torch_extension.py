"""Replaces the CUDA functions of `torch._C`, so that the `torch.cuda` package works unmodified."""

import os
import sys
from types import SimpleNamespace

import _cuda_stand_in as native

_NOT_CALLERS = ("/torch/", "/cuda_stand_in/", "contextlib", "<frozen")
_CALLERS = 3
_NCCL_VERSION = 2 << 32 | 32 << 16 | 3


def install(extension):
    vars(extension).update({f"_cuda_{name}": function for name, function in _functions(extension).items()})
    extension._CudaStreamBase, extension._CudaEventBase = _stream_class(extension), _event_class(extension)
    extension._CUDAGraph, extension._graph_pool_handle = type("_CUDAGraph", (), {}), _nothing
    extension._cudart = SimpleNamespace(cudaMemGetInfo=extension._accelerator_getMemoryInfo)
    extension._nccl_version, extension._nccl_version_suffix = lambda: _NCCL_VERSION, lambda: b""
    native.set_caller(_callers)


def _functions(extension):
    def exchange_device(index):
        return -1 if index < 0 else extension._accelerator_exchangeDevice(index)

    return {
        "init": _initialize,
        "getDeviceCount": native.start_driver,
        "isInBadFork": native.is_bad_fork,
        "getDevice": extension._accelerator_getDeviceIndex,
        "setDevice": extension._accelerator_setDeviceIndex,
        "exchangeDevice": exchange_device,
        "maybeExchangeDevice": lambda index: exchange_device(index),  # Dynamo needs a distinct function object
        "canDeviceAccessPeer": lambda one, other: one != other and "STANDIN_NO_PEERS" not in os.environ,
        "getArchFlags": lambda: "sm_70 sm_80 sm_90 sm_120 compute_120",
        "getCompiledVersion": lambda: 13020,
        "getCurrentStream": lambda index: _ids_of(extension._accelerator_getStream(index)),
        "getCurrentRawStream": lambda index: extension._accelerator_getStream(index).stream_id,
        "getDefaultStream": lambda index: (0, *_ids_of(extension._accelerator_getStream(index))[1:]),
        "setStream": lambda **ids: extension._accelerator_setStream(extension.Stream(**ids)),
        "isCurrentStreamCapturing": lambda: False,
        "synchronize": lambda: extension._accelerator_synchronizeDevice(extension._accelerator_getDeviceIndex()),
        "set_sync_debug_mode": native.set_sync_debug_mode,
        "sleep": lambda cycles: native.keep_busy(cycles / 1e9),
        "getAllocatorBackend": lambda: "native",
        "memoryStats": extension._accelerator_getDeviceStats,
        "resetPeakMemoryStats": extension._accelerator_resetPeakStats,
        "emptyCache": native.empty_cache,
        "setMemoryFraction": lambda fraction, index: native.set_memory_fraction(index, fraction),
        "getMemoryFraction": native.memory_fraction,
        "resetAccumulatedMemoryStats": _nothing,
        "clearCublasWorkspaces": _nothing,
        "ipc_collect": _nothing,
    }


def _initialize():
    if error := os.environ.get("STANDIN_DRIVER_ERROR"):
        raise RuntimeError(error)
    native.initialize()
    generators = tuple(map(native.default_generator, range(native.start_driver())))
    for generator in generators:
        generator.seed()
    sys.modules["torch.cuda"].default_generators = generators


def _stream_class(extension):
    class Stream(extension.Stream):
        def __new__(cls, priority=0, **ids):
            return super().__new__(cls, **ids) if ids else super().__new__(cls, "cuda", priority=priority)

        @property
        def cuda_stream(self):
            return self.stream_id

    return Stream


def _event_class(extension):
    class Event(extension.Event):
        def __new__(cls, external=False, **options):
            return super().__new__(cls, "cuda", **options)

        def record(self, stream):
            super().record(extension.Stream(*_ids_of(stream)))

        def wait(self, stream):
            super().wait(extension.Stream(*_ids_of(stream)))

        @property
        def cuda_event(self):
            return self.event_id

    return Event


def _ids_of(stream):
    return stream.stream_id, stream.device_index, stream.device_type


def _nothing(*arguments):
    return None


def _callers():
    """Return the innermost call sites outside torch and the emulator, for the log."""
    frame, places = sys._getframe().f_back, []
    while frame and len(places) < _CALLERS:
        path = frame.f_code.co_filename
        if not any(part in path for part in _NOT_CALLERS):
            places.append(f"{'/'.join(path.split('/')[-2:])}:{frame.f_lineno}")
        frame = frame.f_back
    return " < ".join(places)
