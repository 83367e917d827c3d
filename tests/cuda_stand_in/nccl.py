"""Emulates the `ProcessGroupNCCL` of torch 2.16: its GPU, when it connects, its argument checks, and its failures.

Unlike the class that had this name up to torch 2.14, it is bound to one GPU and connects when it is constructed.
"""

import atexit
import ctypes
import os
import sys
from datetime import timedelta
from types import SimpleNamespace

import _cuda_stand_in as native
import torch
from torch._C import _distributed_c10d as c10d

from cuda_stand_in.nccl_communicator import Communicator, tensors_in

native.define_process_group()

_TIMEOUT = timedelta(minutes=10)
_UNSUPPORTED_DTYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64)
_MEMORY_FORMATS = (torch.contiguous_format, torch.channels_last, torch.channels_last_3d)
_MODES_THAT_KILL = ("1", "3")
"""Values of TORCH_NCCL_ASYNC_ERROR_HANDLING with which a timeout ends the process. 3 is the default."""


class ProcessGroupNCCL(native.NcclBackend):
    class Options(c10d.Backend.Options):
        def __init__(self, is_high_priority_stream=False):
            super().__init__("nccl", _TIMEOUT)
            self.is_high_priority_stream = is_high_priority_stream
            self.config = SimpleNamespace(blocking=1, cga_cluster_size=0, min_ctas=0, max_ctas=0)
            self.lazy_init = False
            self.encryption_psk = None

    def __init__(self, store, rank, size, options, device_id=None):
        super().__init__(rank, size, options)
        # Keep the Python object alive; torch only references its C++ part.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))
        self._store, self._options = store, options
        self._is_blocking = os.environ.get("TORCH_NCCL_BLOCKING_WAIT") == "1"
        self._kills = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3") in _MODES_THAT_KILL
        self._communicator = None
        self._is_shut_down = False
        self._splits = 0
        self._batch = self._last_work = None
        self.bound_device_id = device_id

    @property
    def options(self):
        return self._options

    # ---- connection

    def _bind(self, device):
        """Return the GPU to bind. Without one, a group that is not connected yet guesses it from its global rank."""
        if device is None and self._communicator is not None:
            device = self._communicator.device
        if device is None:
            global_ranks = self._options.global_ranks_in_group or range(self.size())
            device = torch.device("cuda", global_ranks[self.rank()] % torch.cuda.device_count())
        if self._communicator is not None or not self._options.lazy_init:
            self._connect(device)
        return device

    def _connect(self, device):
        if self._communicator is None:
            self._communicator = Communicator(self._store, self.rank(), self.size(), device, self._on_deadline)
            atexit.register(self._abort)
        if device != (bound := self._communicator.device):
            raise RuntimeError(f"ProcessGroupNCCL is bound to device {bound} but an operation was issued on {device}")

    def _is_initialized(self):
        return self._communicator is not None

    def split(self, store, ranks, options):
        """Create a subgroup, or return None on other ranks. All ranks of this group must call this together."""
        self._check_state()
        self._splits += 1
        self._store.set(f"split/{self._splits}/{self.rank()}", "")
        self._store.wait([f"split/{self._splits}/{rank}" for rank in range(self.size())], options._timeout)
        if self.rank() not in ranks:
            return None
        own_store = c10d.PrefixStore(f"color/{min(ranks)}", store)
        return ProcessGroupNCCL(own_store, ranks.index(self.rank()), len(ranks), options, self.bound_device_id)

    def perform_nocolor_split(self, device):
        self._connect(device)
        self.split(self._store, [], self._options)

    # ---- operations

    def _begin(self, name, options, *arguments):
        """Launch a collective operation, whose output tensors are in `arguments[0]`."""
        self._check_state()
        is_async = options.asyncOp
        timeout = options.timeout if options.timeout > timedelta() else self._options._timeout
        if is_barrier := name == "barrier":
            name, options = "allreduce", c10d.AllreduceOptions()
            arguments = ([torch.zeros(1, device=self.bound_device_id)],)
        self._check_collective(name, options, arguments)
        read, written = tensors_in(arguments), tensors_in(arguments[0])
        work = self._launch(name, (*arguments, options), read, written, timeout, is_async, is_barrier and not is_async)
        if self._batch is not None:
            self._last_work = work
        return work

    def _transfer(self, name, tensors, peer):
        transfer = (name, tensors[0], peer)
        if self._batch is None:
            return self._launch_transfers([transfer])
        self._batch.append(transfer)
        return None

    def _start_batch(self):
        if self._batch is not None:
            raise RuntimeError("startCoalescing called while a batch is already active")
        self._batch = []

    def _end_batch(self):
        """Launch the collected sends and receives as one kernel, and return a single work for the whole batch."""
        transfers, work, self._batch, self._last_work = self._batch, self._last_work, None, None
        return self._launch_transfers(transfers) if transfers else work

    def _launch_transfers(self, transfers):
        self._check_state()
        read = tensors_in(transfers)
        self._check_tensors(read)
        written = [tensor for name, tensor, _ in transfers if name == "recv"]
        return self._launch("transfers", transfers, read, written, self._options._timeout)

    def _launch(self, name, arguments, read, written, timeout, is_async=True, syncs=False):
        communicator = self._communicator
        stream = communicator.stream if is_async else torch.accelerator.current_stream(communicator.device)
        work = native.NcclWork(self, read, written, stream, self._is_blocking, syncs)
        native.log_event("nccl", communicator.device.index, f"{name} {sum(one.nbytes for one in written)}")
        communicator.launch(work, name, arguments, timeout)
        if not is_async:
            work.wait_for_values()
        return work

    # ---- checks

    def _check_state(self):
        self._connect(self.bound_device_id)
        if self._is_shut_down:
            raise RuntimeError("ProcessGroupNCCL not initialized")
        if self.get_error() == c10d.ErrorType.TIMEOUT:
            self._kill_if_configured()
            raise RuntimeError("NCCL operation timed out")
        if self.get_error() != c10d.ErrorType.SUCCESS:
            raise RuntimeError("NCCL communicator was aborted after a previous error")

    def _check_collective(self, name, options, arguments):
        tensors = tensors_in(arguments)
        if name in ("broadcast", "allreduce", "reduce") and len(tensors) != 1:
            raise RuntimeError("Only single tensor supported")
        # torch copies into the outputs of an all-gather, so they can have any layout.
        self._check_tensors(tensors_in(arguments[1]) if name == "allgather" else tensors)
        if name != "allreduce_coalesced" and len({tensor.dtype for tensor in tensors}) > 1:
            raise TypeError("Tensors must have identical type")
        reduction = options.reduceOp.op.name if hasattr(options, "reduceOp") else None
        if reduction in ("BAND", "BOR", "BXOR"):
            raise ValueError(f"Cannot use ReduceOp.{reduction} with NCCL")
        if reduction == "AVG" and tensors[0].dtype == torch.bool:
            raise TypeError("Cannot use ReduceOp.AVG with boolean inputs")

    def _check_tensors(self, tensors):
        for tensor in tensors:
            if not any(tensor.is_contiguous(memory_format=one) for one in _MEMORY_FORMATS):
                raise ValueError("Tensors must be contiguous")
            if tensor.device != self.bound_device_id:
                raise RuntimeError(f"Expected tensor on {self.bound_device_id} but found tensor on {tensor.device}")
            if tensor.dtype in _UNSUPPORTED_DTYPES:
                raise RuntimeError("Unsupported tensor data type for NCCL")

    # ---- failures

    def _on_deadline(self):
        """Handle an operation that has exceeded its timeout. With blocking wait, torch has no watchdog."""
        if not self._is_blocking:
            self._kill_if_configured()
        self._time_out()

    def _time_out(self):
        self._set_error(c10d.ErrorType.TIMEOUT)
        self._communicator.stop_kernels()

    def _kill_if_configured(self):
        if self._kills:
            print(f"Aborting process on rank {self.rank()} due to timeout", file=sys.stderr, flush=True)
            os.abort()

    def _abort(self):
        self._set_error(c10d.ErrorType.COMM_ERROR)
        if self._communicator is not None:
            self._communicator.stop_kernels()
            self._communicator.end()

    def _shut_down(self):
        if self._communicator is not None:
            self._is_shut_down = True
            self._communicator.end()


c10d.ProcessGroupNCCL = c10d.ProcessGroupNCCL2 = ProcessGroupNCCL
