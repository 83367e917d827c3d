"""Finds the parameters and buffers that the option `local` keeps out of the exchange."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

from torch import Tensor, nn

from gosgd.gossip.weights.sharded_replicas import is_sharded
from gosgd.utils.errors import UserError, clip


def local_tensors(modules: Sequence[nn.Module], patterns: Sequence[str]) -> dict[str, Tensor]:
    """Return the tensors that match a glob pattern, by name. A tied tensor is returned under all its names.

    Patterns match the names within each module. In the result, those after the first module have a prefix.

    Raises:
        UserError: a pattern matches nothing, or the model is sharded.
    """
    if not patterns:
        return {}
    tensors: dict[tuple[str, str], Tensor] = {}
    for index, module in enumerate(modules):
        prefix = f"module {index}." if index else ""
        for named in (module.named_parameters, module.named_buffers):
            tensors |= {(prefix, name): tensor for name, tensor in named(remove_duplicate=False)}
    if any(map(is_sharded, tensors.values())):
        raise UserError(
            "exchange.local: got a sharded model, expected an unsharded one; remove exchange.local, or do not shard"
            " the model"
        )
    matched: set[int] = set()
    for pattern in patterns:
        found = {id(tensor) for (_, name), tensor in tensors.items() if fnmatchcase(name, pattern)}
        if not found:
            raise UserError(
                f"exchange.local: got {pattern!r}, which matches no parameter or buffer; expected patterns such as"
                f" {layer_patterns(name for _, name in tensors)}"
            )
        matched |= found
    return {prefix + name: tensor for (prefix, name), tensor in tensors.items() if id(tensor) in matched}


def layer_patterns(names: Iterable[str]) -> str:
    """List a pattern for each layer of some tensors. The last layers come first, because they are the usual choice."""
    layers = dict.fromkeys(f"{name.rpartition('.')[0]}.*" if "." in name else name for name in names)
    return clip(", ".join(reversed(layers)), 200)
