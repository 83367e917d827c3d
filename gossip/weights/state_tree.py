"""Conversion of nested state to a JSON tree plus a dictionary of tensors, and back, without losing types.

None, booleans, strings, integers of 64 bits, finite floats and lists have their usual JSON form. All other values are
objects whose key is the type: {"tuple": [...]}, {"dict": [[key, value], ...]}, {"tensor": "name"}.
"""

import math
from collections import OrderedDict
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.weights.sharded_replicas import ShardedTensorSlices
from gosgd.utils.errors import UserError

_MAX_DEPTH = 100
_INT64_LIMIT = 1 << 63


def to_tree(state: Any) -> tuple[Any, dict[str, Tensor | ShardedTensorSlices]]:
    """Split nested state into a JSON-serializable tree and a dict of its tensors, keyed by their dotted paths.

    Raises:
        UserError: the state contains a value of an unsupported type; the message contains its path.
    """
    tensors: dict[str, Tensor | ShardedTensorSlices] = {}
    return _encode(state, "", tensors, 0), tensors


def from_tree(tree: Any, tensors: dict[str, Tensor]) -> Any:
    """Rebuild the state from the output of `to_tree`. Raises `UserError` for a malformed tree or a missing tensor."""
    return _decode(tree, tensors, 0)


def _encode(value: Any, path: str, tensors: dict[str, Tensor | ShardedTensorSlices], depth: int) -> Any:
    if depth > _MAX_DEPTH:
        raise UserError(f"got state nested deeper than {_MAX_DEPTH} levels in {path}")
    value_type = type(value)
    if value is None or value_type in (bool, str):
        return value
    if value_type is int:
        return value if -_INT64_LIMIT <= value < _INT64_LIMIT else {"int": hex(value)}
    if value_type is float:
        return value if math.isfinite(value) else {"float": repr(value)}
    if value_type is bytes:
        return {"bytes": value.hex()}
    if isinstance(value, Tensor | ShardedTensorSlices):
        return _encode_tensor(value, path, tensors)
    if value_type in (list, tuple, torch.Size):
        items = [_encode(item, f"{path}.{index}", tensors, depth + 1) for index, item in enumerate(value)]
        return items if value_type is list else {"size" if value_type is torch.Size else "tuple": items}
    if value_type in (dict, OrderedDict):
        pairs = [
            [_encode(key, f"{path}.{key!r}", tensors, depth + 1), _encode(item, f"{path}.{key}", tensors, depth + 1)]
            for key, item in value.items()
        ]
        if value_type is dict:
            return {"dict": pairs}
        # Keep `_metadata`, in which `Module.state_dict()` stores the version numbers that loading needs.
        return {"ordered": pairs, "metadata": _encode(vars(value).get("_metadata"), f"{path}.", tensors, depth + 1)}
    raise UserError(
        f"got {value_type.__module__}.{value_type.__qualname__} in {path.lstrip('.') or 'the state'}, expected None,"
        " bool, int, float, str, bytes, tensors, and lists, tuples and dictionaries of them"
    )


def _encode_tensor(
    tensor: Tensor | ShardedTensorSlices, path: str, tensors: dict[str, Tensor | ShardedTensorSlices]
) -> dict[str, Any]:
    name = path.lstrip(".") or "tensor"
    while name in tensors:  # paths can collide, for example for the dict keys 0 and "0"
        name += "'"
    tensors[name] = tensor
    if isinstance(tensor, ShardedTensorSlices):
        return {"tensor": name}
    if tensor.layout != torch.strided or tensor.is_quantized or tensor.is_meta:
        raise UserError(
            f"got a {tensor.layout} {tensor.dtype} tensor on {tensor.device} in {path}, expected a dense, unquantized"
            " tensor that is not on the meta device"
        )
    channels_last = (
        tensor.dim() == 4 and not tensor.is_contiguous() and tensor.is_contiguous(memory_format=torch.channels_last)
    )
    return {"tensor": name, **({"channels_last": True} if channels_last else {})}


def _decode(tree: Any, tensors: dict[str, Tensor], depth: int) -> Any:
    if depth > _MAX_DEPTH:
        raise UserError(f"the state is nested deeper than {_MAX_DEPTH} levels")

    def decode_pairs(items: list[Any]) -> list[tuple[Any, Any]]:
        return [(_decode(key, tensors, depth + 1), _decode(value, tensors, depth + 1)) for key, value in items]

    if isinstance(tree, list):
        return [_decode(item, tensors, depth + 1) for item in tree]
    if not isinstance(tree, dict):
        return tree
    match tree:
        case {"int": str(digits)}:
            return int(digits, 16)
        case {"float": "nan" | "inf" | "-inf" as name}:
            return float(name)
        case {"bytes": str(digits)}:
            return bytes.fromhex(digits)
        case {"tuple": list(items)}:
            return tuple(_decode(items, tensors, depth))
        case {"size": list(items)}:
            return torch.Size(_decode(items, tensors, depth))
        case {"tensor": str(name)} if name in tensors:
            tensor = tensors[name]
            return tensor.contiguous(memory_format=torch.channels_last) if tree.get("channels_last") else tensor
        case {"dict": list(items)}:
            return dict(decode_pairs(items))
        case {"ordered": list(items), "metadata": metadata}:
            ordered_dict = OrderedDict(decode_pairs(items))
            if metadata is not None:
                ordered_dict._metadata = _decode(metadata, tensors, depth + 1)  # type: ignore[attr-defined]
            return ordered_dict
        case {"ordered": list(items), "beside": _}:  # legacy encoding in older checkpoints
            return OrderedDict(decode_pairs(items))
    raise UserError(f"its tree holds {str(tree)[:80]}")
