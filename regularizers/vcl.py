"""Variance constancy loss (Littwin and Wolf 2018): makes a neuron's variance agree between two subsets of a batch."""

from collections.abc import Iterator, Sequence
from typing import Any, ClassVar, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor, nn

from gosgd.regularizers.base import REGULARIZERS, Regularizer, RegularizerConfig
from gosgd.regularizers.gradient_injection import loss_with_gradient
from gosgd.regularizers.layer_batching import concat_columns, layer_means, make_buckets
from gosgd.regularizers.layer_selection import attribute_name, device_and_dtype, to_args_kwargs
from gosgd.regularizers.padding import broadcastable_mask
from gosgd.utils.errors import UserError

MIN_BETA = 1e-3
"""Lower bound on the learned stabilizer beta in var1 / (var2 + beta), which keeps that ratio finite."""


class VarianceConstancyConfig(RegularizerConfig):
    """Options of `vcl`, the variance constancy loss.

    Attributes:
        weight: coefficient of the regularizer in the loss; gamma in the paper.
        n: size of each of the two subsets whose variances are compared; a batch must have at least 2n samples.
        share_beta: whether all positions of a sequence share the beta of a unit, so that its length may change.
    """

    earlier_values: ClassVar[dict[str, Any]] = {**RegularizerConfig.earlier_values, "share_beta": False}

    name: Literal["vcl"] = "vcl"
    weight: float = Field(default=0.01, ge=0)
    n: int = Field(default=2, ge=2)
    share_beta: bool = True


def vcl_loss(x: Tensor, beta: Tensor, n: int) -> Tensor:
    """Return the mean over units of (1 - s_1^2 / (s_2^2 + beta))^2 (Littwin and Wolf, eq. 17).

    s_1^2 and s_2^2 are the unbiased variances of the first and second n samples. Gradients flow to both and to beta.

    Args:
        x: pre-activations [N, ...]; each element of a sample is a unit, including each position of a convolution.
        beta: positive term that keeps the denominator away from 0, shaped like one sample.
        n: number of samples per variance estimate; 2n <= N.

    Raises:
        UserError: n is below 2, or the batch has fewer than 2n samples.
    """
    if n < 2 or 2 * n > len(x):
        raise UserError(
            f"got a batch of {len(x)} and subset size n = {n}, expected n of at least 2 and a batch of at least 2n,"
            " because VCL compares the variances of two subsets of n samples"
        )
    var1, var2 = _variance(x[:n]), _variance(x[n : 2 * n])
    return (1 - var1 / (var2 + beta)).square().mean()


def _variance(x: Tensor) -> Tensor:
    """Unbiased variance over the first dimension; for a few rows ten times faster than `Tensor.var`."""
    return (x - x.mean(0)).square().sum(0) / (len(x) - 1)


def _losses_and_gradients(x: Tensor, beta: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the per-unit loss (1 - var1 / (var2 + beta))^2 and its gradients for x and beta, faster than autograd.

    Args:
        x: pre-activations, [2n, units]. var1 and var2 are the variances of the first and the last n rows.
        beta: positive term that keeps the denominator away from 0, [units].
    """
    n = len(x) // 2
    subsets = x.reshape(2, n, *x.shape[1:])
    centred = subsets - subsets.mean(1, keepdim=True)
    var1, var2 = (centred * centred).sum(1).div_(n - 1)
    denominator = var2.add_(beta)
    ratio = var1.div_(denominator)
    error = 1 - ratio
    neg_grad_var1 = (error / denominator).mul_(2)  # -d(loss) / d(variance of the first subset)
    grad_var2 = ratio.mul_(neg_grad_var1)
    centred[0].mul_(neg_grad_var1.mul_(-2 / (n - 1)))
    centred[1].mul_(grad_var2 * (2 / (n - 1)))
    return error.square_(), centred.flatten(0, 1), grad_var2


class _SavedActivations(NamedTuple):
    """The activations saved from one call of a layer."""

    layer: str
    rows: Tensor  # copy of the layer's output for the two subsets of samples whose variances are compared
    beta: Tensor  # learned per-unit offset in the variance ratio var1 / (var2 + beta)
    complete: Tensor | None  # mask of the sequence positions at which no sample in `rows` is padded


def _process_bucket(calls: Sequence[_SavedActivations]) -> Iterator[tuple[Tensor, int | Tensor]]:
    """Yield (summed loss, number of units) for each layer output, computing them all on one concatenated tensor."""
    shapes = [call.rows.shape[1:] for call in calls]
    with torch.no_grad():
        (beta,) = concat_columns([call.beta.expand(1, *shape) for call, shape in zip(calls, shapes, strict=True)])
        results = _losses_and_gradients(concat_columns([call.rows for call in calls]), beta)
    results_by_call = [torch.split(result, [shape.numel() for shape in shapes], dim=-1) for result in results]
    for call, shape, losses, grad_rows, grad_beta in zip(calls, shapes, *results_by_call, strict=True):
        count: int | Tensor = shape.numel()
        if call.complete is not None:  # the gradients at padded positions are already 0
            losses = losses.view(shape) * call.complete
            count = call.complete.sum().clamp_min(1) * (shape.numel() // call.complete.numel())
        grad_beta = grad_beta.view(shape).sum_to_size(call.beta.shape)
        yield loss_with_gradient(call.rows, losses.sum(), grad_rows.view_as(call.rows), call.beta, grad_beta), count


@REGULARIZERS.register(VarianceConstancyConfig)
class VarianceConstancy(Regularizer):
    """Penalizes differences in a neuron's variance between two subsets of the batch (Littwin and Wolf 2018, eq. 17).

    The loss is (1 - var1 / (var2 + beta))^2, which concentrates the pre-activations around a few values. Each neuron's
    beta is a learned parameter that starts at 1 and is exchanged like the model's weights. Give it no weight decay:
    `SGD([{"params": model.parameters()}, {"params": regularizer.parameters(), "weight_decay": 0}])`. The paper also
    clips the norm of each layer's gradient at 1 (`train.clip_layers`).

    Args:
        model: the model to regularize. It gets forward hooks.
        example_inputs: a batch of inputs [N, ...].
        options: the fields of `VarianceConstancyConfig`.

    Raises:
        UserError: an option is invalid, a layer pattern matches nothing, or the batch has fewer than 2n samples.
    """

    Options = VarianceConstancyConfig
    options: VarianceConstancyConfig
    _is_built_in = True
    _keeps_layout = True

    def __init__(self, model: nn.Module, *, example_inputs: Any = None, **options: Any) -> None:
        super().__init__(model, example_inputs=example_inputs, **options)
        self._require_shapes(example_inputs)
        args, kwargs = to_args_kwargs(example_inputs)
        if isinstance(first_input := [*args, *kwargs.values()][0], Tensor):
            self._check_batch(first_input)
        for name, layer in self.layers.items():
            device, dtype = device_and_dtype(layer, model)
            for point in self._places_of(name):
                shape = point.shape[-1:] if point.axis == -1 and self.options.share_beta else point.shape[1:]
                if not hasattr(self, param_name := _beta_name(name, shape)):
                    self.register_parameter(param_name, nn.Parameter(torch.ones(shape, device=device, dtype=dtype)))

    def _check_batch(self, output: Tensor) -> None:
        if len(output) < 2 * self.options.n:
            raise UserError(
                f"got a batch of {len(output)} and subset size n = {self.options.n}, expected a batch of at least 2n ="
                f" {2 * self.options.n}; lower VCL's option `n` or increase the batch size"
            )

    @property
    def smallest_batch(self) -> int:
        """The loss compares the variances of two disjoint subsets of n samples each."""
        return 2 * self.options.n

    def share_of(self, start: int, fraction: float) -> float:
        """Give only the first micro-batch a nonzero weight, because the loss uses only the start of a global batch."""
        return float(start == 0)

    def end_passes(self) -> None:
        """Clamp the `beta` parameters on every worker. A worker without data never runs the clamp in `losses`."""
        self._clamp_beta()

    @torch.no_grad()
    def _clamp_beta(self) -> None:
        for beta in self.parameters():
            beta.clamp_(min=MIN_BETA)

    def beta(self, layer: str, output: Tensor) -> Tensor:
        """Return the learned offset `beta` in var1 / (var2 + beta) for this layer and output shape.

        Raises:
            UserError: the output shape differs from the shape traced with `example_inputs`.
        """
        parameter = getattr(self, _beta_name(layer, output.shape[1:]), None)
        if parameter is None:  # fall back to a beta that all positions of a sequence share
            parameter = getattr(self, _beta_name(layer, output.shape[-1:]), None)
        if not isinstance(parameter, Tensor):
            raise UserError(
                f"got an output of shape {tuple(output.shape)} from layer {layer!r}, expected the same shape per sample"
                " as with example_inputs; use inputs of the same size as example_inputs"
            )
        return parameter

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> _SavedActivations:
        """Save a copy of the activations of the first `2 * n` samples, the only ones that the loss uses."""
        self._check_batch(output)
        beta = self.beta(layer, output)
        rows = output[: 2 * self.options.n].to(beta.dtype, memory_format=torch.contiguous_format, copy=True)
        if self._token_mask is None:
            return _SavedActivations(layer, rows, beta, None)
        valid_positions = broadcastable_mask(self._token_mask[: len(rows)].all(0), rows[0])
        return _SavedActivations(layer, torch.where(valid_positions, rows, 0.0), beta, valid_positions)

    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Return each layer's variance constancy loss, averaged over its neurons."""
        self._clamp_beta()
        loss_sums: dict[str, list[tuple[Tensor, int | Tensor]]] = {name: [] for name in seen}
        for bucket in make_buckets([call for calls in seen.values() for call in calls], lambda call: (call.rows, None)):
            for call, result in zip(bucket, _process_bucket(bucket), strict=True):
                loss_sums[call.layer].append(result)
        return layer_means(loss_sums)


def _beta_name(layer: str, shape: tuple[int, ...]) -> str:
    """Return the name under which a layer's `beta` parameter is registered. Each output shape has its own."""
    return f"{attribute_name(layer)} {'x'.join(str(size) for size in shape)}"
