"""Finds the layers whose output is [seq, batch, ...], for batches whose shape does not tell, because seq = batch."""

from typing import Any

from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from gosgd.regularizers.data_flow import trace


def time_first_layers(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], size: int) -> set[str]:
    """Return the names of the modules that put time first, given inputs with `size` sequences of `size` tokens.

    The model runs once on inputs with a shorter first dimension, which shows where that dimension is in each output.
    It is the batch, unless a module with the attribute `batch_first`, such as attention or an LSTM, takes it for time.
    """
    batch_first: dict[str, Any] = {
        name: module.batch_first for name, module in model.named_modules() if hasattr(module, "batch_first")
    }
    shorter = tree_map_only(Tensor, lambda x: x[:-1] if x.shape[:1] == (size,) else x, (args, kwargs))
    try:
        shapes = {name: calls[0].output.shape for name, calls in trace(model, *shorter).items()}
    except Exception:  # the model fixes that dimension, or only some inputs have it, so it is probably time
        is_time_first = bool(batch_first) and not any(batch_first.values())
        return {name for name, _ in model.named_modules() if is_time_first}
    follows_input = {
        name: shape[0] < size
        for name, shape in shapes.items()
        if len(shape) > 2 and sorted(shape[:2]) == [size - 1, size]
    }
    input_is_time_first = any(follows_input[name] != batch_first[name] for name in batch_first if name in follows_input)
    return {name for name, follows in follows_input.items() if follows == input_is_time_first}
