"""The SHADE regularizer (Blot's thesis, chapter 4), which clusters each neuron's pre-activations around two means."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor, nn

from gosgd.regularizers.base import REGULARIZERS, Regularizer, RegularizerConfig
from gosgd.regularizers.gradient_injection import loss_with_gradient
from gosgd.regularizers.layer_batching import (
    column_to_neuron_index,
    concat_columns,
    copy_columns,
    device_vector,
    is_worth_bucketing,
    layer_means,
    make_buckets,
    segment_sums,
    sum_tensors,
)
from gosgd.regularizers.layer_selection import attribute_name, device_and_dtype, output_width
from gosgd.utils.compile_with_fallback import CompiledWithFallback
from gosgd.utils.errors import UserError

Form = Literal["exp", "sigmoid"]  # formula for the probability that a neuron is active
Reduction = Literal["mean", "sum"]


class ShadeConfig(RegularizerConfig):
    """Options of `shade`, which pulls each pre-activation towards the mean of its mode (active or inactive).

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


def mode_probabilities(y: Tensor, form: Form = "exp") -> tuple[Tensor, Tensor]:
    """Return the probabilities that a neuron is inactive and that it is active, given its pre-activation `y`."""
    if form == "sigmoid":
        return torch.sigmoid(-y), torch.sigmoid(y)
    p_inactive = torch.exp(-torch.relu(y))
    return p_inactive, 1 - p_inactive


def shade_loss(y: Tensor, mu0: Tensor, mu1: Tensor, form: Form = "exp", reduction: Reduction = "mean") -> Tensor:
    """Return the squared distance of pre-activations from their neuron's inactive and active means (SHADE loss).

    Each distance is weighted by the probability of that state, and summed over neurons (Blot's thesis, eq. 4.10).

    Args:
        y: pre-activations [N, C], or [N, C, H, W] with each spatial position counted as a sample.
        mu0, mu1: mean pre-activation when inactive and when active, [C] or [C, H, W]. They get no gradient.
        form: probability that a neuron is active: `exp` for 1 - exp(-relu(y)), or `sigmoid` for sigmoid(y).
        reduction: how to reduce over the samples.
    """
    inactive_mean, active_mean = (_broadcastable(mu.detach(), y) for mu in (mu0, mu1))
    p0, p1 = mode_probabilities(y, form)
    total_loss = (p0 * (y - inactive_mean).square() + p1 * (y - active_mean).square()).sum()
    return total_loss / (y.numel() // mu0.numel()) if reduction == "mean" else total_loss


def _broadcastable(mu: Tensor, y: Tensor) -> Tensor:
    """Append singleton spatial dimensions to the per-neuron means `mu`, so that they broadcast with the batch `y`."""
    return mu.reshape(mu.shape + (1,) * (y.dim() - 1 - mu.dim()))


def _loss_and_statistics(
    y: Tensor,
    mu0: Tensor,
    mu1: Tensor,
    scale: Tensor | None,
    gradient: Tensor,
    use_sigmoid: bool,
    row_mask: Tensor | None,
) -> Tensor:
    """Compute the SHADE loss, its gradient and the sums for the moving averages in one pass over the activations.

    Args:
        y: pre-activations, [rows, neurons] or [rows, neurons, positions], of any floating dtype.
        mu0, mu1: each neuron's running mean when inactive and when active, [neurons].
        scale: factor for the gradient; None means 1.
        gradient: output buffer, shaped like y, for the scaled gradient of the loss.
        row_mask: [rows, 1], 1 for tokens and 0 for padding.

    Returns:
        A [5, neurons] tensor with the sums over samples of the loss, p0, p1, p0 * y and p1 * y, where p0 and p1 are the
        probabilities that the neuron is inactive and active.
    """
    x = y.to(mu0.dtype)
    if row_mask is not None:
        x = torch.where(row_mask > 0, x, 0.0)  # padding may hold any value
    p0, p1 = mode_probabilities(x, "sigmoid" if use_sigmoid else "exp")
    if row_mask is not None:
        p0, p1 = p0 * row_mask, p1 * row_mask  # this masks every term below, since each has p0 or p1 as a factor
    dp1_dy = p0 * p1 if use_sigmoid else p0 * (x > 0)
    diff0, diff1 = x - _broadcastable(mu0, y), x - _broadcastable(mu1, y)
    sq_diff0, sq_diff1 = diff0.square(), diff1.square()
    expected_diff = torch.addcmul(p0 * diff0, p1, diff1)
    derivative = torch.add(dp1_dy * (sq_diff1 - sq_diff0), expected_diff, alpha=2)
    gradient.copy_(derivative if scale is None else scale * derivative)
    terms = [torch.addcmul(p0 * sq_diff0, p1, sq_diff1), p0, p1, p0 * x, p1 * x]
    # Summing over positions first lets the compiler fuse this sum with the gradient.
    row_sums = [term.sum(2) for term in terms] if y.dim() == 3 else terms
    return torch.stack([term.sum(0) for term in row_sums])


_compiled_loss = CompiledWithFallback(_loss_and_statistics)
_CPU_CHUNK_NUMEL = 1 << 20
"""Chunk size in elements on the CPU, chosen so that a chunk and its intermediate results fit in the cache."""


def _chunked_loss(
    y: Tensor, mu0: Tensor, mu1: Tensor, scale: float, form: Form, row_mask: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Return the loss gradient and the per-neuron sums. On the CPU, process `y` in chunks that fit in the cache."""
    gradient = torch.empty_like(y)
    chunk_rows = len(y) if y.device.type != "cpu" else max(1, _CPU_CHUNK_NUMEL * len(y) // max(1, y.numel()))
    scale_tensor = None if scale == 1 else torch.full((), scale, dtype=mu0.dtype, device=y.device)
    if chunk_rows >= len(y):
        return gradient, _compiled_loss(y, mu0, mu1, scale_tensor, gradient, form == "sigmoid", row_mask)
    chunk_sums = []
    for start in range(0, len(y), chunk_rows):
        chunk = slice(start, start + chunk_rows)
        chunk_mask = None if row_mask is None else row_mask[chunk]
        chunk_sums.append(
            _compiled_loss(y[chunk], mu0, mu1, scale_tensor, gradient[chunk], form == "sigmoid", chunk_mask)
        )
    return gradient, torch.stack(chunk_sums).sum(0)


class _Activations(NamedTuple):
    """The pre-activations of one call of a layer."""

    y: Tensor  # pre-activations, [rows, neurons] or [rows, neurons, positions]
    mu: Tensor  # each neuron's running mean when inactive and when active, [2, neurons]
    mask: Tensor | None  # padding mask [batch, seq] if the rows of y are flattened tokens; False marks padding

    @property
    def positions(self) -> int:
        return self.y.shape[2] if self.y.dim() == 3 else 1

    def row_mask_and_count(self) -> tuple[Tensor | None, int | Tensor]:
        """Return a [rows, 1] mask that is 0 for padding (None without padding), and the number of unpadded rows."""
        if self.mask is None:
            return None, len(self.y)
        rows_per_token = len(self.y) // self.mask.numel()
        row_mask = self.mask.reshape(-1, 1).expand(-1, rows_per_token).reshape(-1, 1).to(self.mu.dtype)
        return row_mask, row_mask.sum().clamp_min(1)


class _ModeSums(NamedTuple):
    """A layer's SHADE loss and the statistics for its moving averages, both summed over the samples."""

    loss: Tensor
    statistics: Tensor  # [4, neurons]: sums of P(inactive), P(active), and each of them times the pre-activation
    samples: int | Tensor  # number of samples summed


def _process_call(call: _Activations, form: Form, scale: float) -> _ModeSums:
    """Compute the summed loss and statistics of a single layer. `scale` is folded into the precomputed gradient."""
    row_mask, num_rows = call.row_mask_and_count()
    with torch.no_grad():
        gradient, sums = _chunked_loss(call.y.detach(), call.mu[0], call.mu[1], scale, form, row_mask)
    num_samples = num_rows * call.positions if row_mask is None else num_rows
    return _ModeSums(loss_with_gradient(call.y, sums[0].sum(), gradient, scale=scale), sums[1:], num_samples)


def _process_bucket(calls: Sequence[_Activations], form: Form) -> list[_ModeSums]:
    """Compute the summed losses and statistics of several layers on one concatenated tensor, to save kernels."""
    row_mask, num_rows = calls[0].row_mask_and_count()
    widths = [call.y.shape[1] for call in calls]
    spatial_sizes = tuple(call.positions for call in calls)
    with torch.no_grad():
        y = concat_columns([call.y.detach() for call in calls])
        mu = concat_columns([call.mu for call in calls])
        mu = mu.index_select(1, column_to_neuron_index(tuple(widths), spatial_sizes, y.device))
        gradient, column_sums = _chunked_loss(y, mu[0], mu[1], 1.0, form, row_mask)
        neuron_sums = segment_sums(column_sums, device_vector(spatial_sizes, torch.int64, y.device, repeats=widths))
        (losses,) = segment_sums(neuron_sums[:1], device_vector(widths, torch.int64, y.device))
    gradients = torch.split(gradient, [call.y.shape[1:].numel() for call in calls], dim=1)
    statistics = torch.split(neuron_sums[1:], widths, dim=1)
    results = []
    for call, loss, grad, sums in zip(calls, losses, gradients, statistics, strict=True):
        num_samples = num_rows * call.positions if row_mask is None else num_rows
        results.append(_ModeSums(loss_with_gradient(call.y, loss, grad.view_as(call.y)), sums, num_samples))
    return results


class Averages(NamedTuple):
    """Each neuron's running mean pre-activation when inactive (mu0) and active (mu1), and both states' frequencies."""

    mu0: Tensor
    mu1: Tensor
    p0: Tensor
    p1: Tensor


@REGULARIZERS.register(ShadeConfig)
class Shade(Regularizer):
    """SHADE (SHannon DEcay): pulls each pre-activation towards its neuron's mean in the active or inactive state.

    These means are moving averages over the previous batches (Blot's thesis, eq. 4.10 and algorithm 5). Each worker has
    its own averages, which are part of its checkpoint.

    Args:
        model: the model to regularize. It gets forward hooks.
        example_inputs: an input batch for inferring output shapes. It is required with `statistics="position"`, and
            with `at="layer"` if a module has no attribute such as `out_features`.
        options: the fields of `ShadeConfig`.

    Raises:
        UserError: an option is invalid, a layer pattern matches nothing, or the shape of a layer is unknown.
    """

    Options = ShadeConfig
    options: ShadeConfig
    _is_built_in = True

    def __init__(self, model: nn.Module, *, example_inputs: Any = None, **options: Any) -> None:
        super().__init__(model, example_inputs=example_inputs, **options)
        # Pending input for the moving averages, as layer name -> (per-neuron sums, sample count).
        self._batch: dict[str, tuple[Tensor, int | Tensor]] = {}  # summed over the passes of the last batch
        self._collected: dict[str, tuple[Tensor, Tensor]] = {}  # accumulated over the micro-batches of one step
        lacks_width = None in map(output_width, self.layers.values()) and self._recorder.before_first_pass is None
        if self.options.statistics == "position" or lacks_width:
            self._require_shapes(example_inputs)
        self._create_averages()

    def _trace_first_batch(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        super()._trace_first_batch(args, kwargs)
        self._create_averages()

    def _create_averages(self) -> None:
        """Register a buffer of moving averages for each layer, unless one with the right shape exists."""
        for name, layer in self.layers.items():
            shape, buffer = self._statistics_shape(name), self._buffers.get(attribute_name(name))
            if buffer is None or buffer.shape[1:] != shape:
                device, dtype = device_and_dtype(layer, self._recorder.model)
                # Initial values per neuron: mean when inactive, mean when active, P(inactive), P(active).
                defaults = torch.tensor([-1.0, 1.0, 0.5, 0.5], device=device, dtype=dtype)
                self.register_buffer(attribute_name(name), defaults.reshape(4, *[1] * len(shape)).repeat(1, *shape))

    def _statistics_shape(self, layer: str) -> tuple[int, ...]:
        if not (points := self._places_of(layer)):
            return (output_width(self.layers[layer]) or 0,)
        first_point = points[0]
        return (
            first_point.shape[1:] if self.options.statistics == "position" else (first_point.shape[first_point.axis],)
        )

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *arguments: Any) -> None:
        """Resize the buffers to match the checkpoint, because their shapes are provisional until the model has run."""
        if self._recorder.before_first_pass is not None:
            model = self._recorder.model
            for name, layer in model.named_modules():
                if (saved_buffer := state_dict.get(prefix + attribute_name(name))) is not None:
                    buffer = self._buffers.get(attribute_name(name))
                    if buffer is None or buffer.shape != saved_buffer.shape:
                        self.register_buffer(
                            attribute_name(name), saved_buffer.to(*device_and_dtype(layer, model), copy=True)
                        )
        super()._load_from_state_dict(state_dict, prefix, *arguments)

    def averages(self, layer: str) -> Averages:
        """Return views of the moving averages of a layer."""
        return Averages(*self.get_buffer(attribute_name(layer)))

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> _ModeSums | _Activations:
        """Compute a large layer's loss now. Save a small layer's activations, to process many layers in one kernel."""
        averages = self.get_buffer(attribute_name(layer))
        call = _Activations(
            self._reshape_to_samples(layer, output, averages), averages[:2].flatten(1), self._token_mask
        )
        if is_worth_bucketing(output):  # clone, because an in-place activation could overwrite the output
            return call._replace(y=call.y.clone(memory_format=torch.contiguous_format))
        num_terms = len(call.y) * call.positions if self.options.reduction == "mean" else 1
        # Folding the loss coefficient into the gradient saves a multiplication in backward. That requires reading the
        # value of `grad_output`, which would force a sync on a GPU, so do it only on the CPU.
        scale = self.scale(layer, output, num_terms) / num_terms if output.device.type == "cpu" else 1.0
        return _process_call(call, self.options.form, scale)

    def _reshape_to_samples(self, layer: str, output: Tensor, state: Tensor) -> Tensor:
        """Reshape a layer's output to [samples, neurons] or [samples, channels, positions]."""
        shape = state.shape[1:]
        if self.options.statistics == "position":
            if self._token_mask is not None:
                raise UserError(
                    "`statistics: position` does not support sequences with padding; use statistics: channel"
                )
            shape_matches = output.shape[1:] == shape
            samples = output.flatten(1) if shape_matches else output
        elif self._has_units_last:
            samples = output.reshape(-1, output.shape[-1])
            shape_matches = samples.shape[1:] == shape
        else:
            samples = output if output.dim() == 2 else output.flatten(2)
            shape_matches = samples.shape[1:2] == shape
        if not shape_matches:
            raise UserError(
                f"got an output of shape {tuple(output.shape)} from layer {layer!r}, expected one that matches SHADE's"
                f" running statistics of shape {tuple(shape)}; use inputs of the same size as example_inputs"
            )
        return samples

    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Return each layer's SHADE loss, and save the batch statistics for the next moving average update."""
        layer_sums = {name: [call for call in calls if isinstance(call, _ModeSums)] for name, calls in seen.items()}
        deferred = [(name, call) for name, calls in seen.items() for call in calls if isinstance(call, _Activations)]
        for bucket in make_buckets(deferred, lambda entry: (entry[1].y, id(entry[1].mask))):
            names, activations = zip(*bucket, strict=True)
            for name, sums in zip(names, _process_bucket(activations, self.options.form), strict=True):
                layer_sums[name].append(sums)
        for name, calls in layer_sums.items():
            parts = [(call.statistics, call.samples) for call in calls]
            if name in self._batch:
                parts.append(self._batch[name])
            self._batch[name] = sum_tensors(part[0] for part in parts), sum_tensors(part[1] for part in parts)
        if self.options.reduction == "sum":
            return {name: sum_tensors(call.loss for call in calls) for name, calls in layer_sums.items()}
        return layer_means({name: [(call.loss, call.samples) for call in calls] for name, calls in layer_sums.items()})

    def _begin_batch(self) -> None:
        self._batch = {}

    def share_of(self, start: int, fraction: float) -> float:
        """Weight a micro-batch by its fraction of the global batch, or by 1 with `reduction: sum`."""
        return fraction if self.options.reduction == "mean" else 1.0

    def collect_over_passes(self) -> list[Tensor]:
        """Allocate one flat tensor in which micro-batches sum all layers' statistics, for the caller to all-reduce."""
        states = [self.get_buffer(attribute_name(name)) for name in self.layers]
        sizes = [state.numel() + 1 for state in states]
        accumulator = states[0].new_zeros(sum(sizes))
        parts = torch.split(accumulator, sizes)
        self._collected = {
            name: (part[:-1].view(4, -1), part[-1]) for name, part in zip(self.layers, parts, strict=True)
        }
        return [accumulator]

    def end_passes(self) -> None:
        """Update the moving averages with the statistics accumulated over all micro-batches of this step."""
        self._update_averages(self._collected)

    @torch.no_grad()
    def update(self) -> None:
        """Update the moving averages with the last batch or, for a micro-batch, accumulate its statistics."""
        batch, self._batch = self._batch, {}
        if not self._collected:
            self._update_averages(batch)
            return
        for name, (sums, count) in batch.items():
            self._collected[name][0].add_(sums)
            self._collected[name][1].add_(count)

    @torch.no_grad()
    def _update_averages(self, batch: Mapping[str, tuple[Tensor, int | Tensor]]) -> None:
        """Update how often each neuron is inactive and active, then its mean in each state (Blot's algorithm 5)."""
        decay, momentum = self.options.decay, 1 - self.options.decay
        buffers = {name: self.get_buffer(attribute_name(name)).view(4, -1) for name in batch}
        for dtype in {state.dtype for state in buffers.values()}:
            names = [name for name in batch if buffers[name].dtype == dtype]
            states = [buffers[name] for name in names]
            sums, counts = zip(*(batch[name] for name in names), strict=True)
            widths = [state.shape[1] for state in states]
            old_averages = concat_columns(states)
            means = concat_columns(sums) / device_vector(counts, dtype, old_averages.device, repeats=widths)
            new_averages = decay * old_averages
            mu, p = new_averages[:2], new_averages[2:]
            p.add_(means[:2], alpha=momentum)
            # Avoid dividing by zero: if a neuron is always (or never) active, one of its probabilities decays to 0.
            mu.addcdiv_(means[2:], p.clamp_min(torch.finfo(dtype).tiny), value=momentum)
            # Keep the old average where the new one is NaN or infinite, so that one float16 overflow cannot corrupt it.
            new_averages = torch.where(new_averages.abs() < torch.inf, new_averages, old_averages)
            copy_columns(new_averages, states)
