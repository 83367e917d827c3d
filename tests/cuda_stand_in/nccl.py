"""Emulates ProcessGroupNCCL over gloo: it connects lazily, runs operations in order, and hangs if a peer dies."""

import atexit
import ctypes
import os
import queue
import threading
import time
from datetime import timedelta
from types import SimpleNamespace

import _cuda_stand_in as native
import torch
from torch._C import _distributed_c10d as c10d

native.define_process_group()

_TIMEOUT = timedelta(minutes=10)
_CONNECT_TIMEOUT = timedelta(seconds=60)
_POLL_S = 0.0005
_MOST_GPUS = 8
_UNSUPPORTED_DTYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64)
_IN_PLACE = ("broadcast", "allreduce", "allreduce_coalesced", "reduce", "recv")
_CAN_BE_POLLED = ("allreduce", "broadcast", "allgather")
"""Operations that gloo completes in the background. It completes all others only inside `wait`."""
_ABORTED = "NCCL communicator was aborted after a previous error"


class ProcessGroupNCCL(native.NcclBackend):
    class Options:
        def __init__(self, is_high_priority_stream=False):
            self.is_high_priority_stream = is_high_priority_stream
            self.config = SimpleNamespace(blocking=1, cga_cluster_size=0, min_ctas=0, max_ctas=0)
            self._timeout = _TIMEOUT

    def __init__(self, store, rank, size, options=None):
        super().__init__(rank, size)
        if not torch.cuda.is_available():
            raise ValueError("ProcessGroupNCCL is only supported with GPUs, no GPUs found!")
        # Keep the Python object alive; torch only references its C++ part.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))
        self._store = store
        self._options = options or self.Options()
        self._blocks_host = os.environ.get("TORCH_NCCL_BLOCKING_WAIT") == "1"
        self._communicator = None
        self._aborted = threading.Event()

    @property
    def options(self):
        return self._options

    def _set_default_timeout(self, timeout):
        self._options._timeout = timeout

    def _begin(self, name, options, *arguments):
        """Launch a collective operation, whose output tensors are in `arguments[0]`."""
        if is_barrier := name == "barrier":
            name, options, arguments = "allreduce", c10d.AllreduceOptions(), ([self._tensor_for_barrier(options)],)
        tensors = _tensors_in(arguments)
        self._check(name, options, tensors)
        if self._communicator is None:
            self._communicator = _Communicator(self, tensors[0].device)
        communicator, is_async = self._communicator, getattr(options, "asyncOp", True)
        written = [] if name == "send" else _tensors_in(arguments[0])
        stream = communicator.stream if is_async else torch.accelerator.current_stream(communicator.device)
        work = native.NcclWork(tensors, written, stream, is_barrier or (self._blocks_host and is_async))
        native.log_event("nccl", communicator.device.index, f"{name} {sum(one.nbytes for one in written)}")
        communicator.launch(work, name, options, _on_host(arguments))
        if is_async:
            return work
        work.wait()
        return None  # torch also returns no work object for an operation on the current stream

    def _end(self, aborts):
        if aborts:
            self._aborted.set()
        if self._communicator is not None:
            self._communicator.end()

    def _tensor_for_barrier(self, options):
        guess = self._communicator.device.index if self._communicator else self.rank() % torch.cuda.device_count()
        return torch.zeros(1, device=torch.device("cuda", options.device_ids[0] if options.device_ids else guess))

    def _check(self, name, options, tensors):
        device = (self._communicator or tensors[0]).device
        for tensor in tensors:
            if not tensor.is_cuda or tensor.is_sparse:
                raise ValueError("Tensors must be CUDA and dense")
            if tensor.dtype in _UNSUPPORTED_DTYPES:
                raise TypeError(f"Input tensor data type is not supported for NCCL process group: {tensor.dtype}")
            if name in _IN_PLACE and not torch.ops.aten.is_non_overlapping_and_dense(tensor):
                raise ValueError("Tensors must be contiguous")
            if tensor.device != device:
                raise ValueError(f"Tensor found on device {tensor.device} but backend constrained to {device}")
        if name in ("broadcast", "allreduce", "reduce") and len(tensors) != 1:
            raise RuntimeError("Expecting one tensor only but got multiple")
        if hasattr(options, "reduceOp") and options.reduceOp.op.name in ("BAND", "BOR", "BXOR"):
            raise ValueError(f"Cannot use ReduceOp.{options.reduceOp.op.name} with NCCL")
        if self._aborted.is_set():
            raise RuntimeError(_ABORTED)  # as in torch 2.16; older versions raise the subclass DistBackendError


class _Communicator:
    """An emulated NCCL communicator: one rank's connection, with a thread that runs its operations."""

    def __init__(self, backend, device):
        self.device, self.stream = device, torch.Stream(device)
        self._options, self._aborted, self._size = backend._options, backend._aborted, backend.size()
        self._gloo = self._connect(backend._store, backend.rank())
        self._bytes = int(os.environ.get("STANDIN_NCCL_MIB", "0")) << 20
        if not native.take_outside_memory(device.index, self._bytes):
            raise _error("unhandled cuda error", "Cuda failure 2 'out of memory'")
        native.log_event("communicator", device.index, f"{self._size} ranks")
        self._operations = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._serve, name="stand-in-nccl", daemon=True)
        self._thread.start()
        self._has_ended = False
        atexit.register(backend._end, aborts=True)

    def _connect(self, store, rank):
        gpu = native.gpu_of(self.device.index)
        users = torch.zeros(_MOST_GPUS, device="cpu")
        users[gpu] = 1
        try:
            gloo = c10d.ProcessGroupGloo(store, rank, self._size, _CONNECT_TIMEOUT)
            gloo._set_default_timeout(self._options._timeout)
            gloo.allreduce([users]).wait()
        except RuntimeError as error:
            raise _error("remote process exited or there was a network error", error) from None
        if users.max() > 1:
            raise _error("invalid usage", "Duplicate GPU detected")
        if os.environ.get("STANDIN_NCCL_FAILS_ON") == str(gpu):
            raise _error("unhandled system error", "Error while creating shared memory segment /dev/shm/nccl-stand-in")
        group = c10d.ProcessGroup(store, rank, self._size)
        group._register_backend(torch.device("cpu"), c10d.ProcessGroup.BackendType.GLOO, gloo)
        return group

    def launch(self, work, name, options, views):
        with self._lock:
            if self._has_ended:  # another thread has aborted the communicator in the meantime
                work.finish_with(_ABORTED)
            else:
                self._operations.put((work, name, options, views))
        # A future's callback runs in this communicator's thread. It may launch an operation and wait for it, as
        # PowerSGD's callback does, so run that operation now to avoid a deadlock.
        if threading.current_thread() is self._thread and not self._has_ended:
            self._serve(until=work)

    def end(self):
        """Shut down the communicator, and wait until its pending operations have finished."""
        with self._lock:
            if not self._has_ended:
                self._has_ended = True
                self._operations.put(None)
                native.return_outside_memory(self.device.index, self._bytes)
        self._thread.join()

    def _serve(self, until=None):
        while operation := self._operations.get():
            with torch.inference_mode():  # real kernels can write to inference tensors too
                work, error = operation[0], self._run(*operation)
            del operation  # drop the references, so the caller can free the tensors once the work finishes
            work.finish_with(error)
            if work is until:
                return
            del work
        self._operations.put(None)  # put the shutdown marker back, in case this is a nested call of `_serve`

    def _run(self, work, name, options, views):
        """Run an operation on copies of its tensors. Return the error message, or an empty string on success."""
        has_results = name != "send" and (name != "reduce" or options.rootRank == self._gloo.rank())
        results = _tensors_in(views[0]) if has_results else []
        if self._aborted.wait(max(0, work.begins_at - time.monotonic())):
            return _spoil(results)
        if name in ("_allgather_base", "_reduce_scatter_base"):
            views = [view.view(-1) for view in views]
        copies = torch.utils._pytree.tree_map_only(torch.Tensor, torch.clone, views)
        is_integer_mean = (
            name == "allreduce" and options.reduceOp.op.name == "AVG" and not results[0].is_floating_point()
        )
        try:  # gloo cannot average integers, so sum them here and divide below
            running = getattr(self._gloo, name)(*copies, c10d.AllreduceOptions() if is_integer_mean else options)
        except Exception as error:
            return f"the stand-in for CUDA cannot run {name}: {error}"
        while name in _CAN_BE_POLLED and not running.is_completed():
            if self._aborted.wait(_POLL_S):
                return _spoil(results)
        try:
            running.wait()
        except RuntimeError as error:  # a real NCCL kernel does not notice a dead peer, so emulate the hang
            native.log_event("hang", self.device.index, str(error).partition("\n")[0])
            self._aborted.wait(self._options._timeout.total_seconds())
            return _spoil(results)
        for result, copy in zip(results, _tensors_in(copies[0]), strict=False):
            result.copy_((copy // self._size if is_integer_mean else copy).view_as(result))
        return ""


def _spoil(results):
    """Fill the outputs with garbage, as an aborted kernel may do, and return the error message."""
    for result in results:
        result.fill_(float("nan") if result.is_floating_point() else 1)
    return _ABORTED


def _error(kind, cause):
    """Return an exception formatted like NCCL's, with the cause in the last line."""
    hint = "(run with NCCL_DEBUG=INFO for details)"
    return torch.distributed.DistBackendError(f"NCCL error: {kind} {hint}\nLast error:\n{cause}")


def _tensors_in(value):
    return [leaf for leaf in torch.utils._pytree.tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def _on_host(value):
    return torch.utils._pytree.tree_map_only(torch.Tensor, native.host_view, value)


c10d.ProcessGroupNCCL = ProcessGroupNCCL
c10d._DEFAULT_PG_NCCL_TIMEOUT = _TIMEOUT
