"""Names of modules and tensors that do not depend on which modules are wrapped by `torch.compile`."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from gosgd.utils.errors import UserError

# Regularizers name their tensors after a layer, with slashes for its dots.
_COMPILE_WRAPPER = re.compile(r"[./]_orig_mod\b|^(_orig_mod\b[./]?)+")
MODULE_NAMES = "modules"
"""The entry of a saved model's metadata with the names of a loop's modules, separated by dots."""


def without_compile_wrappers(name: str) -> str:
    """Return the name that a module or a state dict entry would have without `torch.compile`."""
    return _COMPILE_WRAPPER.sub("", name)


def rename_for(model_names: Iterable[str], state: Mapping[str, Any]) -> dict[str, Any]:
    """Give the entries of `state` their names in `model_names`, whichever modules of either are compiled."""
    names = {without_compile_wrappers(name): name for name in model_names}
    return {names.get(without_compile_wrappers(name), name): value for name, value in state.items()}


def entries_of_module(state: Mapping[str, Any], name: str | None, metadata: Mapping[str, str]) -> dict[str, Any]:
    """Return the entries of one of the modules that a loop has attached, or all entries if `name` is None."""
    if name is None:
        return dict(state)
    names = metadata[MODULE_NAMES].split(".") if MODULE_NAMES in metadata else {key.partition(".")[0] for key in state}
    if name not in names:
        raise UserError(f"name: got {name!r}, expected one of the run's modules: {', '.join(sorted(names))}")
    if MODULE_NAMES in metadata and len(names) == 1:  # a single module is saved under its own keys
        return dict(state)
    return {key.removeprefix(f"{name}."): value for key, value in state.items() if key.startswith(f"{name}.")}


def name_hint(name: str | None, metadata: Mapping[str, str]) -> str:
    """Return advice for a model that does not fit the saved weights, if those are of several modules."""
    names = metadata.get(MODULE_NAMES, "").split(".")
    return f"; to load one of the modules {names}, pass it as name=" if name is None and len(names) > 1 else ""
