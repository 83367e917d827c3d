"""Losses on layer outputs whose gradients are computed in the forward pass.

Computing the loss and its gradient together needs only one pass over the activations. In the backward pass, autograd
adds the precomputed gradient to the gradient from the downstream layers.
"""

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable


class _LossWithGradient(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        output: Tensor,
        parameter: Tensor | None,
        value: Tensor,
        gradient: Tensor,
        parameter_gradient: Tensor | None,
        scale: float,
    ) -> Tensor:
        ctx.save_for_backward(gradient, parameter_gradient)
        ctx.dtype, ctx.scale = output.dtype, scale
        return value.detach()

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, factor: Tensor) -> tuple[Tensor | None, ...]:
        gradient, parameter_gradient = ctx.saved_tensors
        if parameter_gradient is not None:
            parameter_gradient = parameter_gradient * factor
        if not _matches_scale(factor, ctx.scale):
            # Rescale in float32, because a small factor would lose precision in float16.
            upcast_grad = gradient.float() if gradient.dtype == torch.float16 else gradient
            gradient = upcast_grad * (factor if ctx.scale == 1 else factor / ctx.scale)
        return gradient.to(ctx.dtype), parameter_gradient, *[None] * 4


def _matches_scale(grad_output: Tensor, scale: float) -> bool:
    """Return whether the incoming gradient equals `scale`. Always False on accelerators, to avoid synchronizing."""
    return (
        grad_output.device.type == "cpu"
        and abs(float(grad_output) / scale - 1) <= 4 * torch.finfo(grad_output.dtype).eps
    )


def loss_with_gradient(
    output: Tensor,
    value: Tensor,
    gradient: Tensor,
    parameter: Tensor | None = None,
    parameter_gradient: Tensor | None = None,
    scale: float = 1.0,
) -> Tensor:
    """Attach a precomputed gradient to a loss value, making it differentiable with respect to a layer's output.

    Args:
        output: the layer's output, which later layers may modify in place.
        value: scalar loss, without a graph.
        gradient: d(scale * loss) / d(output), in the output's dtype or a wider one.
        parameter: an optional parameter that the loss also depends on.
        parameter_gradient: d(loss) / d(parameter).
        scale: factor already multiplied into `gradient`. If it equals `grad_output`, backward skips rescaling on CPUs.
    """
    return _LossWithGradient.apply(  # type: ignore[no-any-return, no-untyped-call, unused-ignore]
        output, parameter, value, gradient, parameter_gradient, scale
    )
