"""Operations of the players of `model_transport`."""

from __future__ import annotations

from collections.abc import Callable

from support.model_transport import SHARED, Player


def appear(player: Player) -> None:
    """Become visible to the others."""
    player.transport.appear()


def meet(player: Player) -> None:
    """Discover new members."""
    player.queue.discover()


def poll(player: Player) -> None:
    """Merge announced messages."""
    player.fed |= player.queue.poll() > 0


def remove_dead(player: Player) -> None:
    """Remove dead members."""
    player.queue.remove_dead()


def push(rank: int, whole: bool = False) -> Callable[[Player], object]:
    """Send half of the mass, or all of it, to the member on the rank."""
    return lambda player: player.push(rank, whole)


def push_one_copy(player: Player) -> None:
    """Send a third of the mass to each of two members, which read a block of the weights from the same slot."""
    step = player.messages + 1
    player.shared, copies = SHARED + step, {}
    for peer, parts in zip(player.queue.peers, (3, 2), strict=False):
        for block, mass in enumerate(player.queue.masses):
            player.queue.push(peer, mass // parts, step, block, copies)
    player.shared = 0
    slots = {message.slot for peer in player.queue.peers for message in peer.pending.values()}
    assert len(slots) <= 2 * player.transport.blocks
