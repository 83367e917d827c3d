"""DistributedDataParallel for a model and the modules that are trained with it."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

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


def data_parallel(
    model: nn.Module, others: Sequence[nn.Module], group: dist.ProcessGroup | None, find_unused_parameters: bool
) -> DistributedDataParallel:
    """Wrap the model and any additional modules in DDP. `group=None` selects the default process group."""
    return DistributedDataParallel(
        _ModelWithExtraModules(model, others) if others else model,
        process_group=group,
        find_unused_parameters=find_unused_parameters,
        gradient_as_bucket_view=True,
        **_NO_BUFFER_BROADCAST,
    )
