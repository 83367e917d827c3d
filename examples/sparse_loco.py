import torch

import gosgd
from gosgd.gossip.compression.topk import TopK
from gosgd.gossip.rules.base import MixFunction


class SparseLoCo(gosgd.UpdateRule):
    """SparseLoCo (Sarfi et al. 2025): DiLoCo with decaying error feedback instead of outer momentum.

    As in the authors' code, each coordinate is averaged over the workers that have sent it.
    """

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

        def values_and_senders(*received: torch.Tensor) -> torch.Tensor:
            is_sent = torch.ones_like(weights)
            if isinstance(compressor, TopK):
                values, indices = received
                is_sent = compressor.decode((torch.ones_like(values), indices), zeros)
            return torch.stack([compressor.decode(received, zeros), is_sent])

        mean, share_of_senders = mix(*message, decode=values_and_senders)
        state["x"] += self.outer_lr * torch.where(share_of_senders > 0, mean / share_of_senders, 0.0)
        return state["x"]
