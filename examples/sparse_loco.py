from collections.abc import Iterable

import torch

import gosgd
from gosgd.gossip.compression.topk import TopK
from gosgd.gossip.rules.base import MixFunction

CHUNK_SIDE = 64


def largest_of_each_chunk(vector: torch.Tensor, shapes: Iterable[torch.Size], fraction: float) -> torch.Tensor:
    """Return the positions to send. A chunk is the largest tile, up to 64 x 64, that divides its tensor evenly."""
    chosen, start = [], 0
    for shape in shapes:
        rows, columns = shape[:1].numel(), shape[1:].numel()
        height, width = (max(n for n in range(1, CHUNK_SIDE + 1) if size % n == 0) for size in (rows, columns))
        positions = torch.arange(start, start + shape.numel(), device=vector.device)
        chunks = positions.view(rows // height, height, columns // width, width).transpose(1, 2).flatten(2)
        largest = vector[chunks].abs().topk(max(1, round(fraction * height * width))).indices
        chosen.append(chunks.gather(2, largest).flatten())
        start += shape.numel()
    return torch.cat(chosen)


class SparseLoCo(gosgd.UpdateRule):
    """SparseLoCo (Sarfi et al. 2025): DiLoCo with decaying error feedback instead of outer momentum.

    As in the authors' code, top-k selects within chunks, and each coordinate is averaged over the workers that have
    sent it. They also quantize the values to two bits, which this example leaves out.
    """

    blockwise = needs_equal_start = needs_master_weights = True

    def __init__(self, decay: float = 0.95, outer_lr: float = 1.0) -> None:
        self.decay, self.outer_lr = decay, outer_lr

    def init(self, weights: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"x": weights, "error": torch.zeros_like(weights)}

    def exchange(self, weights: torch.Tensor, state: dict[str, torch.Tensor], mix: MixFunction) -> torch.Tensor:
        compressor = mix.compressor or TopK(fraction=1 / 32)
        error, zeros = self.decay * state["error"] + (weights - state["x"]), torch.zeros_like(weights)
        message: tuple[torch.Tensor, ...]
        if isinstance(compressor, TopK):
            positions = largest_of_each_chunk(error, self.shapes.values(), compressor.fraction)
            message = error[positions], positions.int()
        else:
            message = compressor.encode(error)
        state["error"] = error - compressor.decode(message, zeros)

        def values_and_senders(*received: torch.Tensor) -> torch.Tensor:
            is_sent = torch.ones_like(weights)
            if isinstance(compressor, TopK):
                values, indices = received
                is_sent = compressor.decode((torch.ones_like(values), indices), zeros)
            return torch.stack([compressor.decode(received, zeros), is_sent])

        mean, share_of_senders = mix(*message, decode=values_and_senders)
        state["x"] += self.outer_lr * torch.where(share_of_senders > 0, mean / share_of_senders, 0.0)
        return state["x"]
