"""Names of modules and tensors that do not depend on which modules are wrapped by `torch.compile`."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

# Regularizers name their tensors after a layer, with slashes for its dots.
_COMPILE_WRAPPER = re.compile(r"[./]_orig_mod\b|^(_orig_mod\b[./]?)+")


def without_compile_wrappers(name: str) -> str:
    """Return the name that a module or a state dict entry would have without `torch.compile`."""
    return _COMPILE_WRAPPER.sub("", name)


def rename_for(model_names: Iterable[str], state: Mapping[str, Any]) -> dict[str, Any]:
    """Give the entries of `state` their names in `model_names`, whichever modules of either are compiled."""
    names = {without_compile_wrappers(name): name for name in model_names}
    return {names.get(without_compile_wrappers(name), name): value for name, value in state.items()}
