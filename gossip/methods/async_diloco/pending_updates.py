"""Training that the weights in a checkpoint lack: packets in transit, and the state of the outer optimizer."""

import logging
import zlib
from collections.abc import Iterable
from typing import Any

import torch

from gosgd.gossip.methods.async_diloco.shared_base import SharedBase

_log = logging.getLogger("gosgd")


class PendingUpdates:
    def __init__(self, base: SharedBase, rank: int) -> None:
        self._base, self._rank = base, rank
        self.saved_outer_state: list[list[torch.Tensor]] = []

    def packets(self) -> dict[str, Any]:
        """Return how many packets of each stream the weights contain, and our own that a peer has not acknowledged."""
        self._base.finish()
        applied, unacknowledged = {}, []
        for block, log in enumerate(self._base.delivery.logs):
            for origin, stream in log.streams.items():
                key = block, *origin
                applied[key] = stream.added
                for number, packet in stream.after(stream.dropped) if origin.rank == self._rank else ():
                    data = torch.frombuffer(packet, dtype=torch.uint8)
                    # With its own checksum, a packet can be read without hashing the whole checkpoint.
                    unacknowledged.append((key, number, zlib.crc32(data.numpy().data), data))
        return {"applied": applied, "unacknowledged": unacknowledged}

    def add_missing_packets(self, of_weights: dict[str, Any], of_workers: Iterable[dict[str, Any]]) -> None:
        """Before the start, complete the restored weights. The arguments are results of `packets`."""
        for block in self._base.blocks:
            self._base.weights.copy_weights_to_base(block)
        for packets in of_workers:
            for key, number, crc, data in packets["unacknowledged"]:
                if number <= of_weights["applied"].get(key, 0):
                    continue
                if zlib.crc32(data.numpy().data) == crc:
                    self._base.add(key[0], data.clone().numpy())
                else:
                    _log.warning("an update in the checkpoint of worker %d is damaged and skipped", key[1])

    def outer_state(self) -> list[list[torch.Tensor]]:
        return [step.state() for step in self._base.weights.outer_steps]

    def restore_outer_state(self) -> None:
        """Call this after the base has been initialized, which resets that state."""
        for step, state in zip(self._base.weights.outer_steps, self.saved_outer_state, strict=False):
            step.load_state(state)
        self.saved_outer_state = []
