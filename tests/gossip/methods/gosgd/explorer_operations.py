"""The operations from which the interleaving tests build worker programs; see `model_transport`."""

from collections.abc import Callable

from support.model_transport import SHARED, Player
from support.push_sum import receive


def appear(player: Player) -> None:
    """Make the worker visible to its peers."""
    player.transport.appear()


def meet(player: Player) -> None:
    """Discover new peers."""
    player.algorithm.discover()


def poll(player: Player) -> None:
    """Merge announced messages."""
    player.fed |= receive(player.algorithm) > 0


def remove_dead(player: Player) -> None:
    """Remove failed peers."""
    player.algorithm.remove_dead()


def push(rank: int, whole: bool = False) -> Callable[[Player], object]:
    """Return an operation that sends half of the mass, or all of it if `whole`, to the worker with this rank."""
    return lambda player: player.push(rank, whole)


def push_one_copy(player: Player) -> None:
    """Send a third of the mass to each of two peers, which read each weight block from the same shared slot."""
    step = player.messages + 1
    player.shared, copies = SHARED + step, {}
    for peer, parts in zip(player.queue.peers, (3, 2), strict=False):
        for block, mass in enumerate(player.algorithm.masses):
            player.algorithm.push(peer, mass // parts, step, block, copies)
    player.shared = 0
    slots = {message.slot for peer in player.queue.peers for message in peer.pending.values()}
    assert len(slots) <= 2 * player.transport.blocks
