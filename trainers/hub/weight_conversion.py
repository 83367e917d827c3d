"""Converts `save_pretrained` weights to a state dict. In transformers 5, the two use different keys and layouts."""

import copy
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.torch_settings.rng_state import preserve_rng_state


def convert_state_dict(key: str, file: Path, stored: Mapping[str, Any], model: nn.Module) -> dict[str, Any]:
    """Convert a stored state dict to the keys and layouts that the transformers submodules of `model` expect.

    Args:
        key: the config key that specified `file`, for error messages.

    Raises:
        UserError: transformers cannot convert the tensors.
    """
    state = dict(stored)
    for prefix, module, model_class in _transformers_models(model, ""):
        module_keys = module.state_dict().keys()
        module_state = {name.removeprefix(prefix): value for name, value in state.items() if name.startswith(prefix)}
        if not (module_keys - module_state.keys() and module_state.keys() - module_keys):
            continue
        with preserve_rng_state():  # `from_pretrained` randomly initializes missing tensors
            converted_state = hub.load(
                key, str(file), partial(_convert_keys, model_class, module, module_state), trust_remote_code=False
            )
        if converted_state.keys() & (module_keys - module_state.keys()):
            converted_state = {
                name: value for name, value in module_state.items() if name in module_keys
            } | converted_state
            state = {name: value for name, value in state.items() if not name.startswith(prefix)}
            state |= {prefix + name: value for name, value in converted_state.items()}
    return state


def _transformers_models(module: nn.Module, prefix: str) -> Iterator[tuple[str, nn.Module, Any]]:
    """Yield (key prefix, module, built-in transformers class) for each outermost transformers model in `module`."""
    for base in type(module).__mro__:
        is_model = base.__module__.startswith("transformers.models.") and hasattr(base, "from_pretrained")
        if is_model and not base.__name__.endswith("PreTrainedModel"):
            yield prefix, module, base
            return
    for name, child in module.named_children():
        yield from _transformers_models(child, f"{prefix}{name}.")


def _convert_keys(model_class: Any, module: Any, stored: dict[str, Any], source: str, **options: Any) -> dict[str, Any]:
    """Convert the keys by loading the tensors with `from_pretrained`, as transformers has no public conversion API."""
    model, loading_info = model_class.from_pretrained(
        None,
        config=copy.deepcopy(module.config),
        state_dict=dict(stored),
        dtype=module.dtype,
        ignore_mismatched_sizes=True,
        output_loading_info=True,
    )
    # transformers 5 reports mismatched keys as tuples of the name and the shapes.
    mismatched_keys = [entry if isinstance(entry, str) else entry[0] for entry in loading_info["mismatched_keys"]]
    reinitialized_keys = {*loading_info["missing_keys"], *mismatched_keys}
    state = model.state_dict(keep_vars=True)
    # Compare by identity, because tied weights are reported under only one of their keys.
    reinitialized_ids = {id(state[name]) for name in reinitialized_keys if name in state}
    unexpected_state = {name: stored.get(name) for name in sorted(loading_info["unexpected_keys"])}
    return unexpected_state | {name: tensor for name, tensor in state.items() if id(tensor) not in reinitialized_ids}
