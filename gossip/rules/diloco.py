"""The DiLoCo update rule: local steps with an outer Nesterov optimizer, and optionally a quantized all-reduce."""

from collections.abc import Iterator

import torch
from torch import Tensor
from torch.nn import functional

from gosgd.gossip.compression.int4 import GROUP_SIZE, dequantize, quantize
from gosgd.gossip.rules.base import MixFunction, State, UpdateRule
from gosgd.utils.errors import ConfigError


class DiLoCo(UpdateRule):
    """Applies the workers' mean update to the global weights x with an outer Nesterov optimizer.

        each exchange:  d = mean of (y - x)
                        m <- outer_momentum m + d
                        x, y <- x + outer_lr (d + outer_momentum m)

    Douillard et al. 2023, DiLoCo: Distributed low-communication training of language models. It needs
    `schedule: complete`.

    Args:
        bits: 8 or 4 quantizes the all-reduce, like `exchange.compress` but without error feedback.
        alpha: if set, y <- alpha y + (1 - alpha) x when the result arrives (Streaming DiLoCo, Douillard et al. 2025).
        keeps_unsent: y <- x + e, where e is what `exchange.compress` has not delivered yet. The workers then train on
            from their own progress, instead of repeating it while it waits in the error feedback.
    """

    blockwise = True
    needs_equal_start = True
    needs_constant_matrix = True
    keeps_unsent = False
    merge_alpha: float | None = None  # not `alpha`, which a subclass may use for something else

    def __init__(
        self,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        bits: int | None = None,
        alpha: float | None = None,
        keeps_unsent: bool = False,
    ) -> None:
        if not outer_lr > 0:
            raise ValueError(f"got outer_lr={outer_lr}, expected above 0")
        if not 0 <= outer_momentum < 1:
            raise ValueError(f"got outer_momentum={outer_momentum}, expected at least 0 and below 1")
        if bits not in (None, 4, 8):
            raise ValueError(f"got bits={bits!r}, expected 4, 8, or null for no quantization")
        if alpha is not None and not 0 <= alpha <= 1:
            raise ValueError(f"got alpha={alpha}, expected from 0 to 1, or null")
        self.merge_alpha = alpha
        self.outer_lr = outer_lr
        self.outer_momentum = outer_momentum
        self.bits = bits
        self.keeps_unsent = keeps_unsent

    def init(self, weights: Tensor) -> State:
        return {"x": weights, "momentum": torch.zeros_like(weights)} if self._keeps_momentum else {"x": weights}

    @property
    def _keeps_momentum(self) -> bool:
        return self.outer_momentum > 0 or type(self) is not DiLoCo  # a subclass may use the buffer

    def exchange(self, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        check_neighbours(len(mix.peers), self.workers)
        update = weights.sub_(state["x"])
        average = getattr(mix, "in_place", mix)  # a subclass may wrap `mix` in a function
        mean = average(update) if self.bits is None else self._quantized_mean(update, self.bits, mix)
        momentum = state.pop("momentum", None)  # a resumed job may have had another outer_momentum
        global_weights: Tensor = state["x"]
        for part in self._untrained_parts():
            global_weights[part].add_(mean[part])
            mean[part].zero_()
            if momentum is not None:
                momentum[part].zero_()
        if self._keeps_momentum:
            state["momentum"] = mean.clone() if momentum is None else momentum.mul_(self.outer_momentum).add_(mean)
            mean.add_(state["momentum"], alpha=self.outer_momentum)
        global_weights.add_(mean, alpha=self.outer_lr)
        if self.keeps_unsent:
            return mix.take_unsent(mean.copy_(global_weights))
        return global_weights

    def _untrained_parts(self) -> Iterator[slice]:
        start = 0
        for name, shape in self.shapes.items() if self.untrained else ():
            if name in self.untrained:
                yield slice(start, start + shape.numel())
            start += shape.numel()

    def apply(self, weights: Tensor, snapshot: Tensor, result: Tensor, state: State) -> Tensor:
        if self.merge_alpha is None:
            return super().apply(weights, snapshot, result, state)
        return weights.lerp_(result, 1 - self.merge_alpha)

    def _quantized_mean(self, update: Tensor, bits: int, mix: MixFunction) -> Tensor:
        """Reduce-scatter and all-gather, so that a worker sends less than two quantized vectors in any job size."""
        padding = -len(update) % (self.workers * GROUP_SIZE)
        parts = functional.pad(update.float(), (0, padding)).view(self.workers, -1, GROUP_SIZE)
        received = mix.gather({peer: quantize(parts[peer], bits) for peer in mix.peers})
        total = parts[self.rank] + sum(dequantize(message, bits) for message in received.values())
        means = mix.gather(quantize(total / self.workers, bits))
        return dequantize(torch.cat(list(means.values())), bits).flatten()[: len(update)].to(update.dtype)


class MeanUpdate(UpdateRule):
    """DiLoCo without an outer optimizer. Compressed PerSyn uses it, because updates need fewer bits than weights."""

    blockwise = True
    needs_equal_start = True

    def init(self, weights: Tensor) -> State:
        return {"x": weights}

    def exchange(self, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        last_average: Tensor = state["x"]
        return last_average.add_(mix.in_place(weights.sub_(last_average)))


def check_neighbours(neighbours: int, workers: int) -> None:
    """Reject an incomplete graph. Only updates are averaged, so the copies of x would drift apart on it."""
    if neighbours != workers - 1:
        raise ConfigError(
            f"rule: got DiLoCo with {neighbours} of {workers - 1} other workers as neighbours, expected all; set"
            " schedule: complete"
        )
