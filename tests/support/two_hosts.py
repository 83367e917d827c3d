"""Two emulated hosts in this process, whose workers communicate through NIXL."""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any

from support.hosts import alone
from support.remote_objects import until
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

D = 64


@contextlib.contextmanager
def two_hosts() -> Iterator[Callable[..., MultiHost]]:
    """Yield a function that creates the transport of rank 0 or 1 on its own host. Close the transports afterwards."""
    directories = [ShmDirectory.create(2, 2) for _ in range(2)]
    members: list[MultiHost] = []

    def enter(
        rank: int,
        generation: int = 0,
        ipc: Callable[[ShmDirectory], CudaIpc] | None = None,
        hosts: Hosts | None = None,
        slots: int = 2,
        **spec: Any,
    ) -> MultiHost:
        directory, hosts = directories[rank], hosts or alone(rank, generation)
        members.append(MultiHost(directory, rank, VectorSpec(D, slots=slots, **spec), hosts, ipc and ipc(directory)))
        return members[-1]

    try:
        yield enter
    finally:
        for one in members:
            one.close()
        for directory in directories:
            directory.remove()


def meet(*members: MultiHost) -> None:
    """Let the workers discover each other and allocate their message buffers."""
    for member in members:
        member.appear()
    for one in members:
        for other in members:
            one.add_member(other.address())
    await_each_other(*members)


def await_each_other(*members: MultiHost) -> None:
    """Wait until all workers can reach each other, and then allocate their message buffers."""
    for one, other in itertools.permutations(members, 2):
        until(lambda one=one, other=other: one._remote(other.me) and one.reachable(other.me))
    for one in members:
        one.reserve()


def announce(
    sender: MultiHost, receiver: MultiHost, value: float, slot: int = 1, sequence: int = 1, block: int = 0
) -> int:
    """Write a vector to a slot and announce it, as `MessageQueue` does. Return the message's SLOT control word."""
    # Wait until the background thread has registered the slot for remote access.
    until(lambda: sender.slot_word(slot, False, receiver.me) is not None)
    word = sender.slot_word(slot, False, receiver.me)
    assert word is not None
    sender.slot(sender.me, word).fill_(value)
    mailbox = control_block.MailboxLayout(sender.capacity, sender.blocks).of(receiver.me.rank, block)
    sender.words[control_block.details_index(mailbox, sequence) + control_block.SLOT] = word
    sender.words[control_block.announcement_index(mailbox)] = control_block.pack_sequence(
        sequence, receiver.me.generation
    )
    return word


def shown(sender: MultiHost, receiver: MultiHost, sequence: int = 1) -> bool:
    """Return whether the receiver has the announcement with this sequence number, and therefore its vector."""
    word = receiver.open(sender.me)[control_block.announcement_index(receiver.me.rank)]
    return word == control_block.pack_sequence(sequence, receiver.me.generation)


def vector(sender: MultiHost, receiver: MultiHost, sequence: int = 1) -> Tensor:
    """Return the vector of a message whose announcement has arrived."""
    words = receiver.open(sender.me)
    return receiver.slot(sender.me, words[control_block.details_index(receiver.me.rank, sequence) + control_block.SLOT])


def carry(sender: MultiHost, receiver: MultiHost, value: float, slot: int = 1) -> tuple[Tensor, int]:
    """Send a vector and wait for it to arrive. Return the received vector and the message's SLOT control word."""
    word = announce(sender, receiver, value, slot)
    until(lambda: shown(sender, receiver))
    return vector(sender, receiver), word
