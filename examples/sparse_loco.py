import torch

import gosgd
from gosgd.gossip.compression.topk import TopK
from gosgd.gossip.rules.base import MixFunction


class SparseLoCo(gosgd.UpdateRule):
    """SparseLoCo (Sarfi et al. 2025): DiLoCo with decaying error feedback instead of outer momentum."""

    blockwise = needs_equal_start = needs_master_weights = True

    def __init__(self, decay: float = 0.95, outer_lr: float = 1.0) -> None:
        self.decay, self.outer_lr = decay, outer_lr

    def init(self, weights: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"x": weights, "error": torch.zeros_like(weights)}

    def exchange(self, weights: torch.Tensor, state: dict[str, torch.Tensor], mix: MixFunction) -> torch.Tensor:
        compressor = mix.compressor or TopK(fraction=0.03)
        error, zeros = self.decay * state["error"] + (weights - state["x"]), torch.zeros_like(weights)
        message = compressor.encode(error)
        state["error"] = error - compressor.decode(message, zeros)
        state["x"] += self.outer_lr * mix(*message, decode=lambda *received: compressor.decode(received, zeros))
        return state["x"]
