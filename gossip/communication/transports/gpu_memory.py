"""Message buffers (slots) in GPU memory, shared between the workers on a host.

Before a worker first uses a buffer for a peer, it puts the buffer's descriptor into that peer's inbox. From then on the
peer holds a reference to the memory, so it can read the message whether or not the sender is still alive.

Each peer first gets a test pattern, because some machines map another GPU's memory successfully but return wrong data.
"""

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.transports.cuda_driver import DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
from gosgd.gossip.communication.transports.descriptor_inbox import DescriptorInbox
from gosgd.gossip.communication.transports.slot_storage import SlotStorage
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

_log = logging.getLogger("gosgd")
_TEST_PATTERN_NUMEL = 1 << 19
"""Size of the tensor that checks GPU peer access: 2 MiB of float32, the granularity at which the driver maps memory."""
_PATTERN = -1
"""The buffer index that stands for the test pattern."""
_INBOX = "inbox"


class GpuSlots(SlotStorage):
    """Message buffers stored in the sender's GPU memory.

    Args:
        on_unreadable: is called when it turns out that this worker cannot read a peer's GPU memory.
    """

    def __init__(
        self, members: JobMembers, me: WorkerId, spec: VectorSpec, ipc: CudaIpc, on_unreadable: Callable[[], None]
    ) -> None:
        super().__init__(members, me, spec)
        self._ipc = ipc
        self._on_unreadable = on_unreadable
        self._inbox: DescriptorInbox | None = None
        self._offered: set[tuple[WorkerId, int]] = set()
        self._verified: set[WorkerId] = set()
        self._has_warned = False
        self.spare_numel = 0  # number of weights that must still fit on the GPU after allocating the message buffers

    def allocate(self) -> Tensor:
        """Allocate a buffer for one block. Raises `DriverError` if there is no room."""
        return self._ipc.make(self._spec.block_size, self._spec.dtype)

    def start(self) -> bool:
        """Return whether this process can share GPU memory, and if so, offer its pattern to the workers so far.

        Each worker opens its inbox before it looks for the others. So if two workers start concurrently, at least one
        of them has the other's pattern before it sends a message.
        """
        me, directory = self._worker_id, self._members.directory.path
        try:
            pattern = self._slots[me, _PATTERN] = self._ipc.make(_TEST_PATTERN_NUMEL, torch.float32)
            pattern.copy_(_test_pattern(me))
            with self._exported(_PATTERN) as descriptor:
                self._verify(me, descriptor)  # also synchronizes, before peers can read the pattern
            self._inbox = DescriptorInbox(directory, self._inbox_name(me))
        except OSError as error:
            _log.warning(
                "worker %d: cannot share GPU memory with other workers (CUDA IPC), so messages go through host"
                " memory: %s",
                me.rank,
                error,
            )
            return False
        for path in directory.glob(f"*.{_INBOX}"):
            if (peer := WorkerId(*map(int, path.stem.split("-")))) != me:
                self._offer(peer, _PATTERN)
        return True

    @contextmanager
    def _exported(self, index: int) -> Iterator[int]:
        """Yield a short-lived descriptor, which no forked `DataLoader` worker can keep open."""
        descriptor = self._ipc.export(self._slots[self._worker_id, index])
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def _inbox_name(self, worker_id: WorkerId) -> str:
        return self._members.file(worker_id, _INBOX).name

    def offer(self, receiver: WorkerId, index: int) -> bool:
        """Let a peer read one of this worker's buffers. Return False if its inbox is full for now."""
        return self._offer(receiver, _PATTERN) and self._offer(receiver, index)

    def _offer(self, receiver: WorkerId, index: int) -> bool:
        if (receiver, index) in self._offered:
            return True
        assert self._inbox is not None
        me, inbox = self._worker_id, self._inbox_name(receiver)
        try:
            if not self._inbox.connect(inbox):
                return True  # it reads over the network, or it has ended and the queue will take the message back
            with self._exported(index) as descriptor:
                self._inbox.send(inbox, f"{me.rank} {me.generation} {index}", descriptor)
        except OSError:
            return False
        self._offered.add((receiver, index))
        return True

    def receive_offers(self) -> None:
        """Check the patterns that peers have offered, and map their buffers."""
        for label, descriptor in self._inbox.receive() if self._inbox is not None else ():
            rank, generation, index = map(int, label.split())
            sender = WorkerId(rank, generation)
            try:
                if index == _PATTERN:
                    self._verify(sender, descriptor)
                    self._offer(sender, _PATTERN)  # now, because the check would stall its GPU during training
                elif sender in self._verified:
                    self._slots[sender, index] = self._ipc.map(descriptor, self._spec.block_size, self._spec.dtype)
            except DriverError as error:
                self._give_up(sender, error)

    def _verify(self, owner: WorkerId, descriptor: int) -> None:
        pattern = self._ipc.map(descriptor, _TEST_PATTERN_NUMEL, torch.float32)
        if not torch.equal(pattern, _test_pattern(owner).to(pattern.device)):
            raise DriverError("the data read back differs from the data written")
        self._verified.add(owner)

    def _give_up(self, peer: WorkerId, error: DriverError) -> None:
        self._on_unreadable()
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "worker %d: cannot read the GPU memory of worker %d, messages go through host memory: %s",
                self._worker_id.rank,
                peer.rank,
                error,
            )

    def reserve(self, count: int) -> None:
        """Allocate `count` message buffers. On out-of-memory errors, halve the count until they fit, possibly to 0."""
        try:
            headroom = self._ipc.make(self.spare_numel, self._spec.dtype) if self.spare_numel else None
        except DriverError as error:
            _log.warning(
                "worker %d: no room for message buffers in GPU memory, so messages go through host memory: %s",
                self._worker_id.rank,
                error,
            )
            return
        slots: list[Tensor] = []
        while len(slots) < count:
            try:
                slots.append(self.allocate())
            except DriverError as error:
                count //= 2
                _log.warning(
                    "worker %d: allocation failed, so at most %d message buffers are kept in GPU memory: %s",
                    self._worker_id.rank,
                    count,
                    str(error),
                )
                del slots[count:]
        del headroom
        for slot in slots:
            self._append(slot)

    def add(self) -> None:
        self._append(self.allocate())

    def open(self, member: WorkerId, index: int) -> Tensor:
        if (member, index) not in self._slots:
            self.receive_offers()
        if (member, index) not in self._slots:
            raise DriverError(f"the GPU memory of worker {member.rank} cannot be read")
        return self._slots[member, index]

    def discard(self, worker_id: WorkerId) -> None:
        self.receive_offers()  # a descriptor in the inbox would keep the memory allocated
        if self._inbox is not None:
            self._inbox.disconnect(self._inbox_name(worker_id))
        self._members.file(worker_id, _INBOX).unlink(missing_ok=True)
        super().discard(worker_id)

    def close(self) -> None:
        if self._inbox is not None:
            self._inbox.close()
            self._inbox = None
        super().close()


def _test_pattern(worker_id: WorkerId) -> Tensor:
    """Return a worker-specific test pattern of integers that float32 represents exactly."""
    return (
        (torch.arange(_TEST_PATTERN_NUMEL, device="cpu") * 40503 + 97 * worker_id.rank + worker_id.generation) % 65521
    ).float()
