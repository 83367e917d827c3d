"""Finds the parameters and buffers that each worker keeps private, as selected by the `exchange.local` patterns."""

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

from torch import Tensor, nn

from gosgd.gossip.weights.sharded_replicas import is_sharded
from gosgd.utils.errors import UserError, clip


def local_tensors(modules: Sequence[nn.Module], patterns: Sequence[str]) -> dict[str, Tensor]:
    """Return the tensors that match a glob pattern, by name. A tied tensor is returned under all its names.

    Patterns match names relative to each module. Returned names have a `module N.` prefix, except for the first module.

    Raises:
        UserError: a pattern matches nothing, or the model is sharded.
    """
    if not patterns:
        return {}
    tensors: dict[tuple[str, str], Tensor] = {}
    for index, module in enumerate(modules):
        prefix = f"module {index}." if index else ""
        for named_tensors in (module.named_parameters, module.named_buffers):
            tensors |= {(prefix, name): tensor for name, tensor in named_tensors(remove_duplicate=False)}
    if any(map(is_sharded, tensors.values())):
        raise UserError(
            "exchange.local: got a sharded model, expected an unsharded one; remove exchange.local, or do not shard"
            " the model"
        )
    local_ids: set[int] = set()
    for pattern in patterns:
        matching_ids = {id(tensor) for (_, name), tensor in tensors.items() if fnmatchcase(name, pattern)}
        if not matching_ids:
            raise UserError(
                f"exchange.local: got {pattern!r}, which matches no parameter or buffer; expected patterns such as"
                f" {layer_patterns(name for _, name in tensors)}"
            )
        local_ids |= matching_ids
    return {prefix + name: tensor for (prefix, name), tensor in tensors.items() if id(tensor) in local_ids}


def layer_patterns(names: Iterable[str]) -> str:
    """Format example glob patterns for an error message. The last layer comes first, as users most often want it."""
    layers = dict.fromkeys(f"{name.rpartition('.')[0]}.*" if "." in name else name for name in names)
    return clip(", ".join(reversed(layers)), 200)
