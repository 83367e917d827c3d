"""SHADE: the variance of each neuron within its mode as a loss (Blot's thesis, chapter 4)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor, nn

from gosgd.configs.support.compile_with_fallback import CompiledWithFallback
from gosgd.configs.support.errors import UserError
from gosgd.regularizers.base import REGULARIZERS, Regularizer, RegularizerConfig
from gosgd.regularizers.gradient_injection import loss_with_gradient
from gosgd.regularizers.layer_selection import attribute_name, device_and_dtype, width
from gosgd.regularizers.padding import for_elements

Form = Literal["exp", "sigmoid"]
Reduction = Literal["mean", "sum"]


class ShadeConfig(RegularizerConfig):
    """Options of `shade`.

    Attributes:
        form: formula of p(B = 1 | y): `exp`, 1 - exp(-ReLU(y)), or `sigmoid`.
        reduction: reduction over the samples: `mean` (4.10), or `sum` (4.11), which grows with the batch.
        statistics: in a convolution, one for each `channel`, with its positions as samples, or one for each `position`.
        decay: decay of the moving averages; lambda in algorithm 5.
    """

    name: Literal["shade"] = "shade"
    form: Form = "exp"
    reduction: Reduction = "mean"
    statistics: Literal["channel", "position"] = "channel"
    decay: float = Field(default=0.8, ge=0, lt=1)


def modes(y: Tensor, form: Form = "exp") -> tuple[Tensor, Tensor]:
    """p(B = 0 | y) and p(B = 1 | y) of each element."""
    if form == "sigmoid":
        return torch.sigmoid(-y), torch.sigmoid(y)
    absent = torch.exp(-torch.relu(y))
    return absent, 1 - absent


def shade_loss(y: Tensor, mu0: Tensor, mu1: Tensor, form: Form = "exp", reduction: Reduction = "mean") -> Tensor:
    """Omega = sum over neurons of mean_k sum_b p(b | y_k) (y_k - mu^b)^2 (thesis, eq. 4.10).

    Gradients flow through y and p(b | y), never through mu.

    Args:
        y: pre-activations [K, D], or [K, C, H, W] with positions as further samples.
        mu0, mu1: E(Y | B = b) of each neuron [D] or channel [C]; with [C, H, W] each position is a neuron.
        form: see `modes`.
        reduction: over samples.
    """
    low, high = (_broadcastable(mu.detach(), y) for mu in (mu0, mu1))
    p0, p1 = modes(y, form)
    total = (p0 * (y - low).square() + p1 * (y - high).square()).sum()
    return total / (y.numel() // mu0.numel()) if reduction == "mean" else total


def _broadcastable(mu: Tensor, y: Tensor) -> Tensor:
    """Reshape mu [D...] so that it broadcasts with y [K, D..., positions...]."""
    return mu.reshape(mu.shape + (1,) * (y.dim() - 1 - mu.dim()))


def _loss_and_statistics(
    y: Tensor, mu0: Tensor, mu1: Tensor, scale: Tensor, gradient: Tensor, sigmoid: bool, counted: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Compute loss, gradient and statistics of one layer in one pass over its activations.

    Args:
        y: [K, D] or [K, C, positions], of any floating dtype.
        mu0, mu1: [D] or [C].
        scale: of the gradient.
        gradient: output with the shape of y for scale times the gradient of the loss.
        counted: [K, 1], 1 for tokens and 0 for padding.

    Returns:
        The loss: the sum over all elements of sum_b p(b | y) (y - mu^b)^2. Then the sums over samples of p(0 | y),
        p(1 | y), p(0 | y) y and p(1 | y) y for each neuron, [4, D].
    """
    x = y.to(mu0.dtype)
    if counted is not None:
        x = torch.where(counted > 0, x, 0.0)  # padding may hold any value
    p0, p1 = modes(x, "sigmoid" if sigmoid else "exp")
    if counted is not None:
        p0, p1 = p0 * counted, p1 * counted  # every term below has one of them as a factor
    slope = p0 * p1 if sigmoid else torch.where(x > 0, p0, 0.0)  # of p(1 | y)
    below, above = x - _broadcastable(mu0, y), x - _broadcastable(mu1, y)
    far, near = below.square(), above.square()
    gradient.copy_(scale * (2 * (p0 * below + p1 * above) + slope * (near - far)))
    columns = [p0 * far + p1 * near, p0, p1, p0 * x, p1 * x]
    # Summing over positions first lets the compiler fuse this sum with the gradient.
    per_row = [column.sum(2) for column in columns] if y.dim() == 3 else columns
    loss, *sums = [column.sum(0) for column in per_row]
    return loss.sum(), torch.stack(sums)


_compiled_loss = CompiledWithFallback(_loss_and_statistics)
_PART = 1 << 20
"""Number of elements processed at once on a CPU; with the intermediate results they fit into its cache."""


def _loss_in_parts(
    y: Tensor, mu0: Tensor, mu1: Tensor, scale: float, form: Form, counted: Tensor | None = None
) -> tuple[Tensor, Tensor, Tensor]:
    """Apply `_loss_and_statistics` to parts of the activations that fit into the cache."""
    gradient = torch.empty_like(y)
    rows = len(y) if y.device.type != "cpu" else max(1, _PART * len(y) // max(1, y.numel()))
    factor = torch.full((), scale, dtype=mu0.dtype, device=y.device)  # no copy from the host
    if rows >= len(y):
        loss, statistics = _compiled_loss(y, mu0, mu1, factor, gradient, form == "sigmoid", counted)
        return loss, gradient, statistics
    parts = []
    for start in range(0, len(y), rows):
        some = slice(start, start + rows)
        of_part = None if counted is None else counted[some]
        parts.append(_compiled_loss(y[some], mu0, mu1, factor, gradient[some], form == "sigmoid", of_part))
    losses, sums = zip(*parts, strict=True)
    return torch.stack(losses).sum(), gradient, torch.stack(sums).sum(0)


class Averages(NamedTuple):
    """Moving averages of each neuron of a layer (algorithm 5): E(Y | B = b) and p(B = b)."""

    mu0: Tensor
    mu1: Tensor
    p0: Tensor
    p1: Tensor


@REGULARIZERS.register(ShadeConfig)
class Shade(Regularizer):
    """SHannon DEcay: pulls each pre-activation towards the mean of its mode (thesis, eq. 4.10, algorithm 5).

    The loss uses the moving averages of the previous batches, which are updated afterwards. Each worker has its own
    averages, which are part of its checkpoint.

    Args:
        model: the model to regularize. It gets forward hooks.
        example_inputs: a batch of inputs [N, ...]. It is needed for `statistics: position`, and with `at: layer` for
            modules that do not state their width.
        options: the fields of `ShadeConfig`.

    Raises:
        UserError: an option is invalid, a layer pattern matches nothing, or the shape of a layer is unknown.
    """

    Options = ShadeConfig
    options: ShadeConfig
    _is_built_in = True

    def __init__(self, model: nn.Module, *, example_inputs: Any = None, **options: Any) -> None:
        super().__init__(model, example_inputs=example_inputs, **options)
        self._batch: dict[str, tuple[Tensor, int | Tensor]] = {}
        self._collected: dict[str, tuple[Tensor, Tensor]] = {}
        lacks_width = None in map(width, self.layers.values()) and self._recorder.before_first_pass is None
        if self.options.statistics == "position" or lacks_width:
            self._require_shapes(example_inputs)
        self._create_averages()

    def _trace_first_batch(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        super()._trace_first_batch(args, kwargs)
        self._create_averages()

    def _create_averages(self) -> None:
        """Give each layer moving averages, unless it has some of the right shape."""
        for name, layer in self.layers.items():
            shape, existing = self._neurons(name), self._buffers.get(attribute_name(name))
            if existing is None or existing.shape[1:] != shape:
                device, dtype = device_and_dtype(layer, self._recorder.model)
                # Moving averages of each neuron (algorithm 5): E(Y | B = 0), E(Y | B = 1), p(B = 0), p(B = 1).
                start = torch.tensor([-1.0, 1.0, 0.5, 0.5], device=device, dtype=dtype)
                self.register_buffer(attribute_name(name), start.reshape(4, *[1] * len(shape)).repeat(1, *shape))

    def _neurons(self, layer: str) -> tuple[int, ...]:
        """Shape of the statistics of a layer."""
        if not (places := self._places_of(layer)):
            return (width(self.layers[layer]) or 0,)
        first = places[0]
        return first.shape[1:] if self.options.statistics == "position" else (first.shape[first.axis],)

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *arguments: Any) -> None:
        """Before the first pass the layers and their widths are a guess, so the stored ones replace them."""
        if self._recorder.before_first_pass is not None:
            model = self._recorder.model
            for name, layer in model.named_modules():
                if (stored := state_dict.get(prefix + attribute_name(name))) is not None:
                    existing = self._buffers.get(attribute_name(name))
                    if existing is None or existing.shape != stored.shape:
                        self.register_buffer(
                            attribute_name(name), stored.to(*device_and_dtype(layer, model), copy=True)
                        )
        super()._load_from_state_dict(state_dict, prefix, *arguments)

    def averages(self, layer: str) -> Averages:
        """Return views of the moving averages of a layer."""
        return Averages(*self.get_buffer(attribute_name(layer)))

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> tuple[Tensor, Tensor, int | Tensor]:
        """Loss of one call with its gradient, sums for the moving averages, and number of samples."""
        state = self.get_buffer(attribute_name(layer))
        samples = self._samples(layer, output.detach(), state)
        mu0, mu1 = state[0].flatten(), state[1].flatten()
        count = samples.numel() // mu0.numel()
        terms = count if self.options.reduction == "mean" else 1
        scale = self.scale(layer, output, terms) / terms  # of the sum
        counted = None
        if self._token_mask is not None:
            rows = output[..., 0]
            counted = for_elements(self._token_mask, rows).expand_as(rows).reshape(-1, 1).to(state.dtype)
        with torch.no_grad():
            total, gradient, sums = _loss_in_parts(samples, mu0, mu1, scale, self.options.form, counted)
        loss = loss_with_gradient(output, total, gradient.reshape(output.shape), scale=scale)
        return loss, sums, count if counted is None else counted.sum().clamp_min(1)

    def _samples(self, layer: str, output: Tensor, state: Tensor) -> Tensor:
        """Reshape an output to [K, D] or [K, C, positions]."""
        shape = state.shape[1:]
        if self.options.statistics == "position":
            if self._token_mask is not None:
                raise UserError("got statistics: position for sequences with padding, expected statistics: channel")
            fits = output.shape[1:] == shape
            samples = output.flatten(1) if fits else output
        elif self._has_units_last:
            samples = output.reshape(-1, output.shape[-1])
            fits = samples.shape[1:] == shape
        else:
            samples = output if output.dim() == 2 else output.flatten(2)
            fits = samples.shape[1:2] == shape
        if not fits:
            raise UserError(
                f"got an output {tuple(output.shape)} of layer {layer!r}, expected statistics of shape {tuple(shape)}"
                " in it, as in example_inputs"
            )
        return samples

    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Omega of each layer over the samples of all its calls."""
        found: dict[str, Tensor] = {}
        for name, calls in seen.items():
            count = sum(samples for _, _, samples in calls)
            total = torch.stack([loss for loss, _, _ in calls]).sum()
            found[name] = total / count if self.options.reduction == "mean" else total
            self._batch[name] = torch.stack([sums for _, sums, _ in calls]).sum(0), count
        return found

    def share_of(self, start: int, fraction: float) -> float:
        """Return the fraction, or 1 if the loss is a sum."""
        return fraction if self.options.reduction == "mean" else 1.0

    def collect_over_passes(self) -> list[Tensor]:
        """Return one tensor with the sums and the number of samples of every layer."""
        states = [self.get_buffer(attribute_name(name)) for name in self.layers]
        sizes = [state.numel() + 1 for state in states]
        collected = states[0].new_zeros(sum(sizes))
        parts = torch.split(collected, sizes)
        self._collected = {
            name: (part[:-1].view(4, -1), part[-1]) for name, part in zip(self.layers, parts, strict=True)
        }
        return [collected]

    def end_passes(self) -> None:
        """Update the moving averages with the whole batch."""
        self._update_averages(self._collected)

    @torch.no_grad()
    def update(self) -> None:
        """Update the moving averages with the last batch, or collect its sums."""
        batch, self._batch = self._batch, {}
        if not self._collected:
            self._update_averages(batch)
            return
        for name, (sums, count) in batch.items():
            self._collected[name][0].add_(sums)
            self._collected[name][1].add_(count)

    @torch.no_grad()
    def _update_averages(self, batch: Mapping[str, tuple[Tensor, int | Tensor]]) -> None:
        """p^b <- 0.8 p^b + 0.2 mean_k p(b | y_k), then mu^b <- 0.8 mu^b + 0.2 mean_k p(b | y_k) y_k / p^b."""
        old, new = self.options.decay, 1 - self.options.decay
        for name, (sums, count) in batch.items():
            state = self.get_buffer(attribute_name(name))
            before, means = state.clone(), (sums / count).reshape(state.shape)
            mu, p = state[:2], state[2:]
            p.mul_(old).add_(means[:2], alpha=new)
            # The share of a mode without samples decays to 0 in float32.
            mu.mul_(old).add_(means[2:] / p.clamp_min(torch.finfo(p.dtype).tiny), alpha=new)
            # On a GPU most losses are not checked: an overflow in float16 must not remain in the averages.
            state.copy_(torch.where(state.isfinite(), state, before))
