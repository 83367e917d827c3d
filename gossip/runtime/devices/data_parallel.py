"""DistributedDataParallel for a model and the modules that are trained with it."""

import copy
import inspect
from collections.abc import Callable, Sequence
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.gossip.compression.ddp_hooks import GradientCompression

# Buffers are averaged across workers, so DDP must not overwrite them with rank 0's. torch 2.13 renamed the option.
_DDP_OPTIONS = inspect.signature(DistributedDataParallel).parameters
_NO_BUFFER_BROADCAST: dict[str, Any] = {
    "forward_sync_buffers" if "forward_sync_buffers" in _DDP_OPTIONS else "broadcast_buffers": False
}


class _ModelWithExtraModules(nn.Module):
    """A model and other trained modules, as one module for DDP."""

    def __init__(self, model: nn.Module, others: Sequence[nn.Module]) -> None:
        super().__init__()
        self.model = model
        self.others = nn.ModuleList(others)

    def forward(self, *inputs: Any, **options: Any) -> Any:
        return self.model(*inputs, **options)


def _ddp_arguments(
    model: nn.Module,
    others: Sequence[nn.Module],
    group: dist.ProcessGroup | None,
    find_unused_parameters: bool,
    compression: GradientCompression | None,
) -> dict[str, Any]:
    return {
        "module": _ModelWithExtraModules(model, others) if others else model,
        "process_group": group,
        "find_unused_parameters": find_unused_parameters,
        "gradient_as_bucket_view": True,
        "bucket_cap_mb": compression and compression.bucket_cap_mb,
        **_NO_BUFFER_BROADCAST,
    }


def data_parallel(
    model: nn.Module,
    others: Sequence[nn.Module],
    group: dist.ProcessGroup | None,
    find_unused_parameters: bool,
    compression: GradientCompression | None = None,
) -> DistributedDataParallel:
    """Wrap the model and any additional modules in DDP. `group=None` selects the default process group."""
    ddp = DistributedDataParallel(**_ddp_arguments(model, others, group, find_unused_parameters, compression))
    if compression is not None:
        compression.register(ddp)
    return ddp


def _replace_forward(model: Any, new: Callable[..., Any]) -> None:
    """`new` may decorate the DDP wrapper's `forward`, which calls the model again and must then reach the old one."""
    old = model.forward

    def forward(*inputs: Any, **options: Any) -> Any:
        model.forward = old
        try:
            return new(*inputs, **options)
        finally:
            model.forward = forward

    # A method of the model cannot call the wrapper, and a deep copy must bind it again.
    model.forward = new if getattr(new, "__self__", None) is model else forward


class TransparentDDP(DistributedDataParallel):
    """DDP with its model's attributes, for a training loop that also runs without DDP under other methods."""

    def __init__(
        self,
        model: nn.Module,
        others: Sequence[nn.Module],
        group: dist.ProcessGroup,
        find_unused_parameters: bool,
        compression: GradientCompression | None = None,
    ) -> None:
        super().__init__(**_ddp_arguments(model, others, group, find_unused_parameters, compression))
        if compression is not None:
            compression.register(self)
        methods = {name: getattr(model, name) for name in ("state_dict", "load_state_dict", "compile")}
        vars(self).update(methods, _bare=model)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bare, name) if self._belongs_to_model(name) else super().__getattr__(name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "forward":
            _replace_forward(self._bare, value)
        elif self._belongs_to_model(name):
            setattr(self._bare, name, value)
        else:
            super().__setattr__(name, value)

    def _belongs_to_model(self, name: str) -> bool:
        # What is read from the wrapper must be written to it, or a decorated method would call itself.
        is_own = name == "module" or name in vars(self) or hasattr(type(self), name)
        return not is_own and hasattr(vars(self).get("_bare"), name)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return copy.deepcopy(self._bare, memo)
