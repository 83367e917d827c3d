"""A process group of torch.distributed whose operations survive deaths and restarts."""

# torch declares each operation with several overloads, of which it calls only the one with lists and options.
# mypy: disable-error-code="override, assignment"

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import _create_work_from_future  # type: ignore[attr-defined]
from torch.futures import Future

from gosgd.trainers.scripts.ranks.collectives import Call, Parts

BACKEND = "gosgd"

_Op: Any = dist.ReduceOp.RedOpType
_COMBINATIONS: dict[Any, Callable[[Tensor, Tensor], Tensor]] = {
    _Op.SUM: torch.add,
    _Op.AVG: torch.add,
    _Op.PRODUCT: torch.mul,
    _Op.MIN: torch.minimum,
    _Op.MAX: torch.maximum,
    _Op.BAND: torch.bitwise_and,
    _Op.BOR: torch.bitwise_or,
    _Op.BXOR: torch.bitwise_xor,
}
_SUBSTITUTE_BYTES = 2**16
"""Receivers of a broadcast of up to this size send their own values too, for the case that the source is dead."""


class ScriptGroup(dist.ProcessGroup):
    """Computes every operation from the parts of all ranks, on the CPU. Its operations are complete when they return.

    The names of the methods are those that torch calls.

    Args:
        rank: of this process in the group.
        members: the global ranks of the group.
        gather: returns the parts of all members.
    """

    def __init__(self, rank: int, members: Sequence[int], gather: Callable[[Call], Parts]) -> None:
        super().__init__(rank, len(members))  # type: ignore[call-arg, arg-type, unused-ignore]
        self._members = tuple(members)
        self._gather = gather
        self._name = ""
        self._description = ""

    def _parts(self, name: str, tensors: Sequence[Tensor], source: int | None = None) -> Parts:
        if len(self._members) == 1:
            return [list(tensors)]
        return self._gather(Call(name, self._members, tensors, None if source is None else self._members[source]))

    def _all_parts(self, name: str, tensors: Sequence[Tensor], source: int | None = None) -> list[list[Tensor]]:
        """Return a part for every rank. The first one that is there stands for those that are missing."""
        parts = self._parts(name, tensors, source)
        substitute = next(part for part in parts if part is not None)
        return [substitute if part is None else part for part in parts]

    def _reduced(self, name: str, tensors: Sequence[Tensor], options: Any) -> list[Tensor]:
        parts = [part for part in self._parts(name, tensors) if part is not None]
        operation = _Op.SUM if options is None else options.reduceOp.op
        results = []
        for values in zip(*parts, strict=True):
            result = values[0]
            for value in values[1:]:
                result = _COMBINATIONS[operation](result, value)
            if operation == _Op.AVG:
                result = result / len(parts)
            elif operation == _Op.SUM and len(parts) < self.size() and result.dtype != torch.bool:
                scaled = result.double() * self.size() / len(parts)  # scripts divide by the number of ranks
                result = scaled if result.is_floating_point() else scaled.round()
            results.append(result)
        return results

    # ---- operations

    def barrier(self, *arguments: Any, **options: Any) -> Any:
        self._parts("barrier", [])
        return _completed([])

    monitored_barrier = barrier

    def allreduce(self, tensors: Any, opts: Any = None) -> Any:
        return _filled(tensors, self._reduced("all_reduce", tensors, opts))

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Any, opts: Any) -> Any:
        results = self._reduced("reduce", tensors, opts)
        return _filled(tensors, results if self.rank() == opts.rootRank else tensors)

    def broadcast(self, tensors: Any, opts: Any) -> Any:
        sends = self.rank() == opts.rootRank or sum(tensor.nbytes for tensor in tensors) <= _SUBSTITUTE_BYTES
        parts = self._all_parts("broadcast", tensors if sends else [], opts.rootRank)
        return _filled(tensors, parts[opts.rootRank] or tensors)

    def broadcast_objects(self, objects: list[Any], source: int) -> None:
        """Do what `broadcast_object_list` does. Its two broadcasts would give random bytes after the source's death."""
        try:
            own = [torch.frombuffer(bytearray(pickle.dumps(objects)), dtype=torch.uint8)]
        except Exception:
            if self.rank() == source:
                raise
            own = []
        part = self._all_parts("broadcast_object_list", own, source)[source]
        if part and not (own and torch.equal(part[0], own[0])):
            objects[:] = pickle.loads(part[0].numpy().tobytes())

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        return _filled(outputs[0], [part[0] for part in self._all_parts("all_gather", inputs)])

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        parts = self._all_parts("all_gather", [tensor])
        return _filled([output], [torch.cat([part[0].reshape(-1) for part in parts])])

    _allgather_base = all_gather_single

    def gather(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        parts = [part[0] for part in self._all_parts("gather", inputs)]
        return _filled(outputs[0], parts) if self.rank() == opts.rootRank else _completed([])

    def scatter(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        sent = self._all_parts("scatter", inputs[0] if inputs else [], opts.rootRank)[opts.rootRank]
        return _filled(outputs, [sent[self.rank()]] if sent else outputs)

    def reduce_scatter(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        return _filled(outputs, [self._reduced("reduce_scatter", inputs[0], opts)[self.rank()]])

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        (whole,) = self._reduced("reduce_scatter", [tensor], opts)
        return _filled([output], [whole.reshape(self.size(), -1)[self.rank()]])

    _reduce_scatter_base = reduce_scatter_single

    def alltoall(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        return _filled(outputs, [part[self.rank()] for part in self._all_parts("all_to_all", inputs)])

    def all_to_all_single(self, output: Tensor, tensor: Tensor, _: Any, sizes: list[int], opts: Any = None) -> Any:
        parts = self._all_parts("all_to_all", torch.split(tensor, sizes or len(tensor) // self.size()))
        return _filled([output], [torch.cat([part[self.rank()] for part in parts])])

    alltoall_base = all_to_all_single

    def send(self, tensors: Any, destination: int, tag: int) -> Any:
        """Wait until the destination receives, also in `isend`."""
        self._gather(Call("send", self._pair(destination), tensors))
        return _completed(tensors)

    def recv(self, tensors: Any, source: int, tag: int) -> Any:
        pair = self._pair(source)
        parts = self._gather(Call("send", pair, [], self._members[source]))
        return _filled(tensors, parts[pair.index(self._members[source])] or tensors)

    def _pair(self, other: int) -> tuple[int, ...]:
        return tuple(sorted((self._members[self.rank()], self._members[other])))

    # ---- names, which the base class keeps in backends that this group does not have

    def getBackendName(self) -> str:  # noqa: N802
        return BACKEND

    def _set_group_name(self, name: str) -> None:
        self._name = name

    def _set_group_desc(self, description: str) -> None:
        self._description = description

    @property
    def group_name(self) -> Any:
        return self._name

    @property
    def group_desc(self) -> str:
        return self._description


def _filled(outputs: Sequence[Tensor], values: Sequence[Tensor]) -> Any:
    with torch.inference_mode(any(output.is_inference() for output in outputs)):
        for output, value in zip(outputs, values, strict=True):
            if value is not output:
                output.data.copy_(value.reshape(output.shape))
    return _completed(outputs)


def _completed(outputs: Sequence[Tensor]) -> Any:
    future: Future[list[Tensor]] = Future()
    future.set_result(list(outputs))
    return _create_work_from_future(future)
