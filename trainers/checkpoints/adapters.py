"""Reads and loads the weights of PEFT adapters."""

import importlib
import sys
from typing import Any

from torch import Tensor, nn

ADAPTER_FILE = "adapter_model.safetensors"


def is_instance(model: nn.Module, module_name: str, class_name: str) -> bool:
    """Like `isinstance` for a class of an optional package, but without importing the package."""
    return module_name in sys.modules and isinstance(model, getattr(sys.modules[module_name], class_name))


def has_adapter(model: nn.Module) -> bool:
    return is_instance(model, "peft.peft_model", "PeftModel")


def adapter_state(model: nn.Module) -> dict[str, Tensor]:
    """Return the adapter's state dict, with the keys that PEFT uses in saved files."""
    peft: Any = importlib.import_module("peft")
    return dict(peft.get_peft_model_state_dict(model, save_embedding_layers=False))


def load_adapter(model: nn.Module, state: dict[str, Tensor]) -> None:
    if state.keys() != adapter_state(model).keys():
        raise RuntimeError("the adapter's tensors do not match")
    peft: Any = importlib.import_module("peft")
    peft.set_peft_model_state_dict(model, state)
