"""Emulated SyncBatchNorm kernels, which torch implements only for GPUs."""

import torch

_library = torch.library.Library("aten", "IMPL")


def register():
    for kernel in (
        batch_norm_stats,
        batch_norm_gather_stats_with_counts,
        batch_norm_elemt,
        batch_norm_backward_reduce,
        batch_norm_backward_elemt,
    ):
        _library.impl(kernel.__name__, _without_autocast(kernel), "CUDA")


def _without_autocast(kernel):
    def run(*arguments):
        with torch.autocast("cuda", enabled=False):
            return kernel(*arguments)

    return run


def batch_norm_stats(x, eps):
    variance, mean = torch.var_mean(x.float(), _other_axes(x), correction=0)
    return mean, (variance + eps).rsqrt()


def batch_norm_gather_stats_with_counts(x, means, inverse_stds, running_mean, running_variance, momentum, eps, counts):
    total = counts.sum()
    mean = counts @ means / total
    variance = counts @ (inverse_stds**-2 - eps + (means - mean) ** 2) / total
    if running_mean is not None:
        running_mean.data.lerp_(mean, momentum)
        running_variance.data.lerp_(variance * total / (total - 1), momentum)
    return mean, (variance + eps).rsqrt()


def batch_norm_elemt(x, weight, bias, mean, inverse_std, eps):
    normalized = (x - _per_channel(mean, x)) * _per_channel(inverse_std, x)
    return (normalized * _per_channel(weight, x, 1) + _per_channel(bias, x, 0)).to(x.dtype)


def batch_norm_backward_reduce(gradient, x, mean, inverse_std, weight, *wanted):
    plain_sum = gradient.float().sum(_other_axes(x))
    centered_sum = (gradient * (x - _per_channel(mean, x))).sum(_other_axes(x))
    return plain_sum, centered_sum, centered_sum * inverse_std, plain_sum.clone()


def batch_norm_backward_elemt(gradient, x, mean, inverse_std, weight, plain_sum, centered_sum, counts):
    through_variance = (x - _per_channel(mean, x)) * _per_channel(inverse_std**2 * centered_sum, x)
    through_statistics = (_per_channel(plain_sum, x) + through_variance) / counts.sum()
    return ((gradient - through_statistics) * _per_channel(inverse_std, x) * _per_channel(weight, x, 1)).to(x.dtype)


def _other_axes(x):
    return [0, *range(2, x.dim())]


def _per_channel(values, x, otherwise=None):
    return otherwise if values is None else values.view(-1, *[1] * (x.dim() - 2))
