"""Test workers whose message buffers are in device memory: on a GPU, or in files that emulate CUDA IPC."""

import math
import mmap
import os
import tempfile
import weakref
from typing import Any

import torch
from support.members import Actor, Processes
from support.remote_objects import Handle, in_new_process
from torch import Event, Tensor

from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue.copy_backends import backend_for
from gosgd.gossip.communication.queue.message import MessageId
from gosgd.gossip.communication.transports.cuda_driver import DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


class FileIpc(CudaIpc):
    """Emulates CUDA IPC with files. As in CUDA, the memory lives until its last descriptor and mapping are gone.

    It is used where the CUDA emulator does not work: for workers that share a process, and with NIXL.

    Args:
        barred: whether mapping another worker's memory fails.
        corrupt: whether another worker's memory reads as zeros, as on machines whose IOMMU redirects peer access.
        room: how many elements can be allocated after the first vector, which is the test pattern.

    Attributes:
        made: number of vectors that are allocated and not yet freed.
        mapped: number of other workers' vectors that are currently mapped.
    """

    device = torch.device("cpu")

    def __init__(self, barred: bool = False, corrupt: bool = False, room: float = math.inf) -> None:
        self._barred, self._corrupt, self._room = barred, corrupt, room
        self._files: dict[int, int] = {}
        self.mapped = 0

    @property
    def made(self) -> int:
        return len(self._files)

    def make(self, elements: int, dtype: torch.dtype) -> Tensor:
        if self.made:
            if elements > self._room:
                raise DriverError(2, "cuMemCreate: CUDA_ERROR_OUT_OF_MEMORY")
            self._room -= elements
        with tempfile.TemporaryFile() as opened:
            file = os.dup(opened.fileno())
        os.ftruncate(file, elements * dtype.itemsize)
        vector = torch.frombuffer(mmap.mmap(file, 0), dtype=dtype)
        self._files[vector.data_ptr()] = file
        weakref.finalize(vector.untyped_storage(), self._free, vector.data_ptr(), elements)
        return vector

    def _free(self, address: int, elements: int) -> None:
        os.close(self._files.pop(address))
        self._room += elements

    def export(self, vector: Tensor) -> int:
        return os.dup(self._files[vector.data_ptr()])

    def map(self, descriptor: int, elements: int, dtype: torch.dtype) -> Tensor:
        is_foreign = not any(os.path.sameopenfile(descriptor, file) for file in self._files.values())
        if self._barred and is_foreign:
            raise DriverError("no way there")
        vector = torch.frombuffer(mmap.mmap(descriptor, 0), dtype=dtype)[:elements]
        self.mapped += 1
        weakref.finalize(vector.untyped_storage(), self._unmap)
        return torch.zeros_like(vector) if self._corrupt and is_foreign else vector

    def _unmap(self) -> None:
        self.mapped -= 1


class DeviceActor(Actor):
    """An `Actor` with weights on a device. All methods except `run` wait for their device work before they return."""

    kind = "cpu"

    def enter(self, place: Any, rank: int, dimension: int, slots: int) -> SharedMemory:
        directory = ShmDirectory.open(place)
        return SharedMemory(directory, rank, VectorSpec(dimension, slots=slots), ipc=self.prepare(directory, dimension))

    def prepare(self, directory: ShmDirectory, dimension: int) -> CudaIpc:
        """Allocate the weights on the device, and return the IPC backend that shares device memory."""
        self.where = torch.device(self.kind, 0) if self.kind != "cpu" else torch.device("cpu")
        self._weights = torch.zeros(dimension, device=self.where)
        self._device = backend_for(self._weights)
        self._differing = torch.zeros((), dtype=torch.long, device=self.where)
        return FileIpc() if self.kind == "cpu" else CudaIpc(self.where)

    def gpu_slots_of(self, member: WorkerId) -> int:
        self.transport._gpu.receive_offers()
        return sum(owner == member != self.transport.me and index >= 0 for owner, index in self.transport._gpu._slots)

    def torn_messages(self) -> int:
        return int(self._differing)

    def discover(self) -> list[WorkerId]:
        met = super().discover()
        self.queue.finish()
        return met

    def poll(self) -> int:
        merged = super().poll()
        self.queue.finish()
        return merged

    def push(self, rank: int, shares: int | None = None) -> bool:
        pushed = super().push(rank, shares)
        self.queue.finish()
        return pushed

    def leave_once(self) -> bool | None:
        outcome = super().leave_once()
        self.queue.finish()
        return outcome

    def remove_dead(self) -> list[WorkerId]:
        removed = super().remove_dead()
        self.queue.finish()
        return removed

    def _write(self, slot: Tensor, message_id: MessageId) -> Event | None:
        self._weights.fill_(self.step * 8 + self.transport.me.rank)
        event = self._device.snapshot(slot, self._weights, len(self._weights))
        self._device.protect_snapshot()
        return event

    def _merge(self, slot: Tensor, weight: float, step: int, message_id: MessageId) -> Event | None:
        self._device.protect_snapshot()
        self._differing += (self._device.fetch(slot) != step * 8 + message_id.sender.rank).any()
        self._differing += not 0 < weight <= 1
        if len(self.merged) < 10_000:
            self.merged.append((message_id.sender.rank, step))
        return self._device.record()


class CudaActor(DeviceActor):
    """A `DeviceActor` on a GPU."""

    kind = "cuda"


class OnGpu(Processes):
    """A `Cluster` whose workers are separate processes that share one GPU."""

    kind = "cuda_ipc"

    def _run(self, *arguments: Any) -> Handle:
        return in_new_process(CudaActor, str(self.directory.path), *arguments)

    def slots_of(self, member: WorkerId) -> int:
        """Count the member's buffers that the other living workers keep allocated."""
        return max(actor.ask("gpu_slots_of", member) for actor in self.members.values())
