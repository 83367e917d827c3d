"""Emulates an NCCL communicator over gloo: it runs operations in order, and hangs if a peer dies."""

import os
import queue
import threading
import time
from datetime import timedelta

import _cuda_stand_in as native
import torch
from torch._C import _distributed_c10d as c10d

_CONNECT_TIMEOUT = timedelta(seconds=60)
_POLL_S = 0.0005
_MOST_GPUS = 8
_CAN_BE_POLLED = ("allreduce", "broadcast", "allgather")
"""Operations that gloo completes in the background. It completes all others only inside `wait`."""


class Communicator:
    """One rank's connection, with a thread that runs its operations.

    Args:
        on_deadline: called in that thread when an operation exceeds its timeout.
    """

    def __init__(self, store, rank, size, device, on_deadline):
        self.device, self.stream = device, torch.Stream(device)
        self._size, self._on_deadline = size, on_deadline
        self._gloo = self._connect(store, rank)
        self._bytes = int(os.environ.get("STANDIN_NCCL_MIB", "0")) << 20
        if not native.take_outside_memory(device.index, self._bytes):
            raise _connect_error("unhandled cuda error", "Cuda failure 2 'out of memory'")
        native.log_event("communicator", device.index, f"{size} ranks")
        self._operations = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._has_ended = False
        self._thread = threading.Thread(target=self._serve, name="stand-in-nccl", daemon=True)
        self._thread.start()

    def _connect(self, store, rank):
        gpu = native.gpu_of(self.device.index)
        users = torch.zeros(_MOST_GPUS, device="cpu")
        users[gpu] = 1
        try:
            gloo = c10d.ProcessGroupGloo(store, rank, self._size, _CONNECT_TIMEOUT)
            gloo.allreduce([users]).wait()
        except RuntimeError as error:
            raise _connect_error("remote process exited or there was a network error", error) from None
        if users.max() > 1:
            raise _connect_error("invalid usage", "Duplicate GPU detected")
        if os.environ.get("STANDIN_NCCL_FAILS_ON") == str(gpu):
            cause = "Error while creating shared memory segment /dev/shm/nccl-stand-in"
            raise _connect_error("unhandled system error", cause)
        group = c10d.ProcessGroup(store, rank, self._size)
        group._register_backend(torch.device("cpu"), c10d.ProcessGroup.BackendType.GLOO, gloo)
        return group

    def launch(self, work, name, arguments, timeout):
        """Queue an operation of gloo with its arguments, or `transfers` with a list of (send or recv, tensor, peer)."""
        views = _map_tensors(native.host_view, arguments)
        with self._lock:
            if self._has_ended:  # another thread has aborted the communicator in the meantime
                work.end_kernel("")
            else:
                self._operations.put((work, name, views, time.monotonic() + timeout.total_seconds()))
        # A future's callback runs in this communicator's thread. It may launch an operation and wait for it, as
        # PowerSGD's callback does, so run that operation now to avoid a deadlock.
        if threading.current_thread() is self._thread and not self._has_ended:
            self._serve(until=work)

    def stop_kernels(self):
        """Make all pending operations end with garbage in their outputs."""
        self._stopped.set()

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
            work, defect = operation[0], ""
            try:
                with torch.inference_mode():  # real kernels can write to inference tensors too
                    self._run(*operation)
            except Exception as error:
                defect = f"the CUDA emulator cannot run {operation[1]}: {error}"
            del operation  # drop the references, so the caller can free the tensors once the work finishes
            work.end_kernel(defect)
            if work is until:
                return
            del work
        self._operations.put(None)  # put the shutdown marker back, in case this is a nested call of `_serve`

    def _run(self, work, name, views, deadline):
        """Run an operation on copies of its tensors, which gloo's threads may still use after an abort."""
        results = self._outputs(name, views)
        if self._stopped.wait(max(0, work.begins_at - time.monotonic())):
            return _spoil(results)
        copies = _map_tensors(torch.clone, views)
        if name in ("all_gather_single", "reduce_scatter_single"):
            copies = _map_tensors(torch.flatten, copies)
        divisor = None
        if name == "allreduce" and copies[-1].reduceOp.op.name == "AVG" and not results[0].is_floating_point():
            copies, divisor = (copies[0], c10d.AllreduceOptions()), self._size  # gloo cannot average integers
        if not self._complete(name, copies, deadline):
            if not self._stopped.wait(max(0, deadline - time.monotonic())):
                self._on_deadline()
            return _spoil(results)
        for result, copy in zip(results, self._outputs(name, copies), strict=True):
            result.copy_((copy if divisor is None else copy // divisor).view_as(result))
        return None

    def _outputs(self, name, arguments):
        if name == "transfers":
            return [tensor for kind, tensor, _ in arguments if kind == "recv"]
        return [] if name == "reduce" and arguments[-1].rootRank != self._gloo.rank() else tensors_in(arguments[0])

    def _complete(self, name, arguments, deadline):
        """Run an operation on gloo, and return whether it has completed."""
        # gloo gives up only after the deadline, so that it never closes its connections before NCCL would.
        self._gloo.set_timeout(timedelta(seconds=max(0, deadline - time.monotonic()) + 1))
        works = [] if name == "transfers" else [getattr(self._gloo, name)(*arguments)]
        while name in _CAN_BE_POLLED and not works[0].is_completed():
            if self._stopped.wait(_POLL_S) or time.monotonic() > deadline:
                return False
        try:
            if name == "transfers":  # gloo already raises here if the peer has died
                works = [getattr(self._gloo, kind)([tensor], peer, 0) for kind, tensor, peer in arguments]
            for work in works:
                work.wait()
        except RuntimeError as error:  # a real NCCL kernel does not notice a dead peer, so emulate the hang
            native.log_event("hang", self.device.index, str(error).partition("\n")[0])
            return False
        return True


def tensors_in(value):
    return [leaf for leaf in torch.utils._pytree.tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def _map_tensors(function, value):
    return torch.utils._pytree.tree_map_only(torch.Tensor, function, value)


def _spoil(results):
    """Fill the outputs with garbage, as an aborted kernel may do."""
    for result in results:
        result.fill_(float("nan") if result.is_floating_point() else 1)


def _connect_error(kind, cause):
    """Return an exception like torch's: a plain `RuntimeError`, with the cause in the last line."""
    hint = "(run with NCCL_DEBUG=INFO for details)"
    return RuntimeError(f"Failed to initialize NCCL communicator: {kind} {hint} \nNCCL Last Error: {cause}")
