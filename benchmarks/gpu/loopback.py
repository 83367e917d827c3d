"""GoSGD's messages from a worker to itself, so that one GPU does exactly one worker's share of the work."""

import mmap
from collections import deque
from collections.abc import Sequence
from typing import Any

import torch
from torch import Event, nn

import gosgd
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue.message import MessageId
from gosgd.gossip.communication.transports.vector_layout import with_block
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.runtime.job import Job

_MERGE_WEIGHT = 1 / 3


def single_worker() -> Job:
    return Job(0, 1, 0, ShmDirectory.create(1, 1), supervised=True)


def slow_link_exchange(modules: Sequence[nn.Module], compress: str | None) -> gosgd.GoSGD:
    """Start an exchange without peers, with as many blocks as `rho: auto` chooses between hosts."""
    options: dict[str, Any] = {"rho": "auto", "compress": compress}
    weights = torch.empty(sum(tensor.numel() for module in modules for tensor in module.parameters()), device="meta")
    blocks = GoSGDConfig(**options).for_model(weights, None, between_hosts=True).blocks_of(len(weights))
    exchange = gosgd.GoSGD(modules, job=single_worker(), blocks=blocks, **options)
    exchange.snapshots.publish_regularly(False)
    exchange.start()
    return exchange


class Loopback:
    """Makes the calls that GoSGD's queue makes for a message, which include the divergence check and the monitors.

    Args:
        in_host_memory: whether the message passes through pinned CPU memory, as it does between hosts.
        sequence: distinguishes the messages of several instances.
    """

    def __init__(self, exchange: gosgd.GoSGD, in_host_memory: bool = False, sequence: int = 0) -> None:
        self._exchange, self._payload = exchange, exchange.payload
        spec, vector = exchange.transport.spec, exchange.flat.vector
        self._slots = {}
        for block in range(spec.blocks):
            memory = vector.new_empty(spec.block_size, device="meta")
            like = spec.decode(memory, with_block(spec.encode(block, exact=False), block))
            if in_host_memory:  # in whole pages, which the exchange pins
                slot = torch.frombuffer(mmap.mmap(-1, like.nbytes), dtype=like.dtype)
            else:
                slot = torch.zeros_like(like, device=vector.device)
            self._slots[MessageId(exchange.me, exchange.me, sequence, block)] = slot
        self._written: deque[tuple[MessageId, Event | None]] = deque()

    def write(self) -> None:
        """Write every block of the weights."""
        self._payload.begin_batch()
        for message, slot in self._slots.items():
            self._written.append((message, self._payload.write(slot, message)))

    def merge(self) -> None:
        """Approve and merge the blocks of the last `write`, if there was one."""
        while self._written:
            message, event = self._written.popleft()
            if event is not None:
                event.synchronize()
            if not self._payload.approve(message):
                raise RuntimeError("the weights have diverged")
            self._payload.merge(self._slots[message], _MERGE_WEIGHT, self._exchange.steps, message)
        self._payload.finish_merges()
