"""The process group that the script sees. It stays valid while the gloo and NCCL groups behind it are rebuilt."""

# torch declares several overloads of each operation, but calls only the one that takes lists and options.
# mypy: disable-error-code="override, assignment"

import itertools
import logging
import pickle
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import AllgatherOptions

from gosgd.extras.run.collectives.call import CPU, CollectiveCall, Needs
from gosgd.extras.run.collectives.signed_objects import ObjectSigner

BACKEND = "gosgd"
_log = logging.getLogger("gosgd")


def new_script_group(members: list[int]) -> dist.ProcessGroup:
    group: dist.ProcessGroup = dist.new_group(members, backend=BACKEND)
    return group


def _existing_method(*names: str) -> str:
    return next(name for name in names if hasattr(dist.ProcessGroup, name))


_GATHER_SINGLE = _existing_method("all_gather_single", "_allgather_base")
_GATHER_SEVERAL = _existing_method("all_gather_single_coalesced", "allgather_into_tensor_coalesced")
_SCATTER_SINGLE = _existing_method("reduce_scatter_single", "_reduce_scatter_base")
_SCATTER_SEVERAL = _existing_method("reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced")
_ALL_TO_ALL_SINGLE = _existing_method("all_to_all_single", "alltoall_base")


class ScriptGroup(dist.ProcessGroup):
    """A process group that turns each call into a `CollectiveCall` for `begin`. torch dictates the method names."""

    def __init__(
        self, rank: int, size: int, begin: Callable[[CollectiveCall], dist.Work], signer: ObjectSigner
    ) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg, arg-type, unused-ignore]
        self._begin = begin
        self.signer = signer
        self._name = ""
        self._description = ""
        self.is_registered = False

    # ---- operations that can continue without a rank

    def barrier(self, opts: Any = None) -> Any:
        options = dist.BarrierOptions()  # a barrier only synchronizes processes, so gloo on the CPU is enough
        options.device = CPU
        if opts is not None:
            options.timeout, options.asyncOp = opts.timeout, opts.asyncOp
            if opts.device is not None and opts.device.type != "cpu":
                torch.accelerator.synchronize(opts.device)  # as NCCL does
        return self._begin(CollectiveCall("barrier", "barrier", (), options, (), (), Needs.ANY, True))

    def monitored_barrier(self, timeout: timedelta, wait_all_ranks: bool = False) -> None:
        options = dist.BarrierOptions()
        options.timeout = timeout
        self.barrier(options).wait()

    def allreduce(self, tensors: Any, opts: Any = None) -> Any:
        if isinstance(tensors, Tensor):
            tensors = [tensors]
        if not isinstance(options := opts, dist.AllreduceOptions):
            options = dist.AllreduceOptions()
            options.reduceOp = dist.ReduceOp.SUM if opts is None else opts
        return self._begin(
            CollectiveCall("all_reduce", "allreduce", (tensors,), options, tensors, tensors, Needs.ANY, True)
        )

    def allreduce_coalesced(self, tensors: Any, opts: Any) -> Any:
        method = "allreduce_coalesced"
        return self._begin(CollectiveCall("all_reduce", method, (tensors,), opts, tensors, tensors, Needs.ANY, True))

    def reduce(self, tensors: Any, opts: Any) -> Any:
        is_root = self.rank() == opts.rootRank
        return self._begin(
            CollectiveCall("reduce", "reduce", (tensors,), opts, tensors, tensors, Needs.ANY, delivers=is_root)
        )

    def broadcast(self, tensors: Any, opts: Any, name: str = "broadcast") -> Any:
        return self._begin(CollectiveCall(name, "broadcast", (tensors,), opts, tensors, tensors, Needs.SOURCE, True))

    def broadcast_objects(self, objects: list[Any], source: int) -> None:
        """Like `broadcast_object_list`, but a restarted source gets the objects that its previous process sent."""
        try:
            own = pickle.dumps(objects)
        except Exception:
            if self.rank() == source:
                raise
            own = pickle.dumps([None] * len(objects))
        options = dist.BroadcastOptions()
        options.rootRank = source
        signed = own + self.signer.signature(own)
        length = torch.tensor([len(signed)], device=CPU)
        self.broadcast([length], options, "broadcast_object_list").wait()
        sent = bytearray(signed if len(signed) == length else int(length))
        self.broadcast([torch.frombuffer(sent, dtype=torch.uint8)], options, "broadcast_object_list").wait()
        if not sent.startswith(own):
            self.signer.check(memoryview(sent))
            objects[:] = pickle.loads(sent)

    # ---- operations that need all ranks

    def _begin_all_gather(self, method: str, arguments: Any, opts: Any, inputs: Any, results: Any) -> Any:
        options = AllgatherOptions() if opts is None else opts
        return self._begin(CollectiveCall("all_gather", method, arguments, options, inputs, results, is_common=True))

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        return self._begin_all_gather("allgather", (outputs, inputs), opts, inputs, outputs[0])

    def allgather_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        results = list(itertools.chain(*outputs))
        return self._begin_all_gather("allgather_coalesced", (outputs, inputs), opts, inputs, results)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        return self._begin_all_gather(_GATHER_SINGLE, (output, tensor), opts, [tensor], [output])

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        return self._begin_all_gather(_GATHER_SEVERAL, (outputs, inputs), opts, inputs, outputs)

    def gather(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        return self._begin(
            CollectiveCall("gather", "gather", (outputs, inputs), opts, inputs, outputs[0] if outputs else ())
        )

    def gather_single(self, output: Tensor, tensor: Tensor, opts: Any) -> Any:
        outputs = [list(output.view(self.size(), *tensor.shape))] if self.rank() == opts.rootRank else []
        return self.gather(outputs, [tensor], opts)

    def scatter(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        return self._begin(
            CollectiveCall("scatter", "scatter", (outputs, inputs), opts, inputs[0] if inputs else (), outputs)
        )

    def reduce_scatter(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        return self._begin(
            CollectiveCall("reduce_scatter", "reduce_scatter", (outputs, inputs), opts, inputs[0], outputs)
        )

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any) -> Any:
        return self._begin(
            CollectiveCall("reduce_scatter", _SCATTER_SINGLE, (output, tensor), opts, [tensor], [output])
        )

    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        return self._begin(CollectiveCall("reduce_scatter", _SCATTER_SEVERAL, (outputs, inputs), opts, inputs, outputs))

    def alltoall(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        return self._begin(CollectiveCall("all_to_all", "alltoall", (outputs, inputs), opts, inputs, outputs))

    def all_to_all_single(self, output: Tensor, tensor: Tensor, got: Any, sent: Any, opts: Any) -> Any:
        arguments = output, tensor, got, sent
        return self._begin(CollectiveCall("all_to_all", _ALL_TO_ALL_SINGLE, arguments, opts, [tensor], [output]))

    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    # ---- point-to-point operations; the tag is passed as the call's `options`

    def send(self, tensors: Any, destination: int, tag: int) -> Any:
        return self._begin(CollectiveCall("send", "send", (tensors, destination), tag, tensors, ()))

    def recv(self, tensors: Any, source: int, tag: int) -> Any:
        return self._begin(CollectiveCall("recv", "recv", (tensors, source), tag, (), tensors))

    def recv_anysource(self, tensors: Any, tag: int) -> Any:
        return self._begin(CollectiveCall("recv", "recv_anysource", (tensors,), tag, (), tensors))

    # ---- methods that the base class delegates to its backends, which this group does not have

    def set_timeout(self, timeout: timedelta) -> None:
        _log.warning("set_timeout has no effect under gosgd run; pass `timeout` to init_process_group or new_group")

    def getBackendName(self) -> str:  # noqa: N802
        return BACKEND

    def setGroupName(self, name: str) -> None:  # noqa: N802
        self._name = name

    def setGroupDesc(self, description: str) -> None:  # noqa: N802
        self._description = description

    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def getGroupDesc(self) -> str:  # noqa: N802
        return self._description

    def _get_backend(self, device: torch.device) -> Any:
        """Return an object without `supports_coalescing`, so that `batch_isend_irecv` starts transfers one by one."""
        return self

    @property
    def _device_types(self) -> list[torch.device]:
        """Report only the CPU, so that torch sends objects and checkpoint plans through host memory.

        The list is empty while torch registers the group. Otherwise torch would attach a flight recorder to a backend
        that does not exist.
        """
        return [CPU] if self.is_registered else []
