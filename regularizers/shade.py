"""SHADE: the variance of each neuron within its mode as a loss (Blot's thesis, chapter 4)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor, nn

from gosgd.regularizers.base import REGULARIZERS, Regularizer, RegularizerConfig
from gosgd.regularizers.gradient_injection import loss_with_gradient
from gosgd.regularizers.layer_batching import (
    added,
    buckets,
    copy_columns,
    is_small,
    layer_means,
    neuron_of_column,
    segment_sums,
    side_by_side,
    vector,
)
from gosgd.regularizers.layer_selection import attribute_name, device_and_dtype, width
from gosgd.utils.compile_with_fallback import CompiledWithFallback
from gosgd.utils.errors import UserError

Form = Literal["exp", "sigmoid"]
Reduction = Literal["mean", "sum"]


class ShadeConfig(RegularizerConfig):
    """Options of `shade`.

    Attributes:
        form: formula of p(B = 1 | y): `exp`, 1 - exp(-ReLU(y)), or `sigmoid`.
        reduction: reduction over the samples: `mean` (4.10), or `sum` (4.11), which grows with the batch.
        statistics: for convolutions, keep statistics per `channel` (pooled over positions) or per `position`.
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
    y: Tensor, mu0: Tensor, mu1: Tensor, scale: Tensor | None, gradient: Tensor, sigmoid: bool, counted: Tensor | None
) -> Tensor:
    """Compute loss, gradient and statistics in one pass over the activations.

    Args:
        y: [K, D] or [K, C, positions], of any floating dtype.
        mu0, mu1: [D] or [C].
        scale: of the gradient; None for 1.
        gradient: output with the shape of y for scale times the gradient of the loss.
        counted: [K, 1], 1 for tokens and 0 for padding.

    Returns:
        For each neuron, the sums over samples of the loss sum_b p(b | y) (y - mu^b)^2, and of p(0 | y), p(1 | y),
        p(0 | y) y and p(1 | y) y; [5, D].
    """
    x = y.to(mu0.dtype)
    if counted is not None:
        x = torch.where(counted > 0, x, 0.0)  # padding may hold any value
    p0, p1 = modes(x, "sigmoid" if sigmoid else "exp")
    if counted is not None:
        p0, p1 = p0 * counted, p1 * counted  # every term below has one of them as a factor
    slope = p0 * p1 if sigmoid else p0 * (x > 0)  # of p(1 | y)
    below, above = x - _broadcastable(mu0, y), x - _broadcastable(mu1, y)
    far, near = below.square(), above.square()
    distance = torch.addcmul(p0 * below, p1, above)
    derivative = torch.add(slope * (near - far), distance, alpha=2)
    gradient.copy_(derivative if scale is None else scale * derivative)
    columns = [torch.addcmul(p0 * far, p1, near), p0, p1, p0 * x, p1 * x]
    # Summing over positions first lets the compiler fuse this sum with the gradient.
    per_row = [column.sum(2) for column in columns] if y.dim() == 3 else columns
    return torch.stack([column.sum(0) for column in per_row])


_compiled_loss = CompiledWithFallback(_loss_and_statistics)
_PART = 1 << 20
"""Number of elements processed at once on a CPU; with the intermediate results they fit into its cache."""


def _loss_in_parts(
    y: Tensor, mu0: Tensor, mu1: Tensor, scale: float, form: Form, counted: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Return the gradient and the sums of `_loss_and_statistics`, computed in parts that fit into the cache."""
    gradient = torch.empty_like(y)
    rows = len(y) if y.device.type != "cpu" else max(1, _PART * len(y) // max(1, y.numel()))
    factor = None if scale == 1 else torch.full((), scale, dtype=mu0.dtype, device=y.device)
    if rows >= len(y):
        return gradient, _compiled_loss(y, mu0, mu1, factor, gradient, form == "sigmoid", counted)
    parts = []
    for start in range(0, len(y), rows):
        some = slice(start, start + rows)
        of_part = None if counted is None else counted[some]
        parts.append(_compiled_loss(y[some], mu0, mu1, factor, gradient[some], form == "sigmoid", of_part))
    return gradient, torch.stack(parts).sum(0)


class _Activations(NamedTuple):
    """The pre-activations of one call of a layer.

    Attributes:
        y: [K, D] or [K, D, positions].
        mu: the moving averages of both modes, [2, D].
        mask: false for the padding among the sequences whose tokens are the K rows.
    """

    y: Tensor
    mu: Tensor
    mask: Tensor | None

    @property
    def positions(self) -> int:
        return self.y.shape[2] if self.y.dim() == 3 else 1

    def counted_rows(self) -> tuple[Tensor | None, int | Tensor]:
        """Return [K, 1] with 1 for tokens and 0 for padding if there is a mask, and the number of rows that count."""
        if self.mask is None:
            return None, len(self.y)
        rows_per_token = len(self.y) // self.mask.numel()
        counted = self.mask.reshape(-1, 1).expand(-1, rows_per_token).reshape(-1, 1).to(self.mu.dtype)
        return counted, counted.sum().clamp_min(1)


class _ModeSums(NamedTuple):
    """Sums over the samples of one call: the differentiable loss, the statistics [4, D], and the number of samples."""

    loss: Tensor
    statistics: Tensor
    samples: int | Tensor


def _sums_of_call(call: _Activations, form: Form, scale: float) -> _ModeSums:
    """Process one call without a copy of its activations; see `loss_with_gradient` for the scale."""
    counted, rows = call.counted_rows()
    with torch.no_grad():
        gradient, sums = _loss_in_parts(call.y.detach(), call.mu[0], call.mu[1], scale, form, counted)
    samples = rows * call.positions if counted is None else rows
    return _ModeSums(loss_with_gradient(call.y, sums[0].sum(), gradient, scale=scale), sums[1:], samples)


def _sums_of_bucket(calls: Sequence[_Activations], form: Form) -> list[_ModeSums]:
    """Process calls with the same rows as one wide layer, in which each position of a neuron is a column."""
    counted, rows = calls[0].counted_rows()
    neurons = [call.y.shape[1] for call in calls]
    positions = tuple(call.positions for call in calls)
    with torch.no_grad():
        y = side_by_side([call.y.detach() for call in calls])
        mu = side_by_side([call.mu for call in calls])
        mu = mu.index_select(1, neuron_of_column(tuple(neurons), positions, y.device))
        gradient, by_column = _loss_in_parts(y, mu[0], mu[1], 1.0, form, counted)
        by_neuron = segment_sums(by_column, vector(positions, torch.int64, y.device, repeats=neurons))
        (losses,) = segment_sums(by_neuron[:1], vector(neurons, torch.int64, y.device))
    gradients = torch.split(gradient, [call.y.shape[1:].numel() for call in calls], dim=1)
    statistics = torch.split(by_neuron[1:], neurons, dim=1)
    results = []
    for call, loss, of_call, sums in zip(calls, losses, gradients, statistics, strict=True):
        samples = rows * call.positions if counted is None else rows
        results.append(_ModeSums(loss_with_gradient(call.y, loss, of_call.view_as(call.y)), sums, samples))
    return results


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

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> _ModeSums | _Activations:
        """Process a large layer at once, and keep a small one for `losses`, which processes them together."""
        state = self.get_buffer(attribute_name(layer))
        call = _Activations(self._samples(layer, output, state), state[:2].flatten(1), self._token_mask)
        if is_small(output):  # an in-place activation function would change it
            return call._replace(y=call.y.clone(memory_format=torch.contiguous_format))
        terms = len(call.y) * call.positions if self.options.reduction == "mean" else 1
        # Only on a CPU can the backward pass check the scale, and skip its own multiplication.
        scale = self.scale(layer, output, terms) / terms if output.device.type == "cpu" else 1.0
        return _sums_of_call(call, self.options.form, scale)

    def _samples(self, layer: str, output: Tensor, state: Tensor) -> Tensor:
        """Reshape an output to [K, D] or [K, C, positions]."""
        shape = state.shape[1:]
        if self.options.statistics == "position":
            if self._token_mask is not None:
                raise UserError(
                    "`statistics: position` does not support sequences with padding; use statistics: channel"
                )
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
                f"got an output of shape {tuple(output.shape)} from layer {layer!r}, expected one that matches SHADE's"
                f" running statistics of shape {tuple(shape)}; use inputs of the same size as example_inputs"
            )
        return samples

    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Omega of each layer over the samples of all its calls."""
        done = {name: [call for call in calls if isinstance(call, _ModeSums)] for name, calls in seen.items()}
        kept = [(name, call) for name, calls in seen.items() for call in calls if isinstance(call, _Activations)]
        for bucket in buckets(kept, lambda entry: (entry[1].y, id(entry[1].mask))):
            names, activations = zip(*bucket, strict=True)
            for name, sums in zip(names, _sums_of_bucket(activations, self.options.form), strict=True):
                done[name].append(sums)
        for name, calls in done.items():
            self._batch[name] = added(call.statistics for call in calls), added(call.samples for call in calls)
        if self.options.reduction == "sum":
            return {name: added(call.loss for call in calls) for name, calls in done.items()}
        return layer_means({name: [(call.loss, call.samples) for call in calls] for name, calls in done.items()})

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
        buffers = {name: self.get_buffer(attribute_name(name)).view(4, -1) for name in batch}
        for dtype in {state.dtype for state in buffers.values()}:
            names = [name for name in batch if buffers[name].dtype == dtype]
            states = [buffers[name] for name in names]
            sums, counts = zip(*(batch[name] for name in names), strict=True)
            neurons = [state.shape[1] for state in states]
            before = side_by_side(states)
            means = side_by_side(sums) / vector(counts, dtype, before.device, repeats=neurons)
            after = old * before
            mu, p = after[:2], after[2:]
            p.add_(means[:2], alpha=new)
            # The share of a mode without samples decays to 0 in float32.
            mu.addcdiv_(means[2:], p.clamp_min(torch.finfo(dtype).tiny), value=new)
            # On a GPU most losses are not checked: an overflow in float16 must not remain in the averages.
            after = torch.where(after.abs() < torch.inf, after, before)
            copy_columns(after, states)
