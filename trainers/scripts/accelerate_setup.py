"""Accelerate in a worker that does not communicate through torch.distributed."""

from __future__ import annotations

import functools
from typing import Any

from accelerate import Accelerator, data_loader
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import DistributedType
from torch import Generator, nn

from gosgd.configs.support.patches import patch


def set_processes(**values: Any) -> None:
    """Change what Accelerate and transformers know about the processes of the job."""
    patch("accelerate", PartialState(), **values)  # all instances share their attributes
    if AcceleratorState._shared_state:
        AcceleratorState()  # copies them


@functools.cache
def avoid_ddp() -> None:
    """Keep `Accelerator.prepare` from wrapping a model in DDP, and loaders from agreeing on their order."""
    prepare_model = Accelerator.prepare_model

    def prepare_without_ddp(accelerator: Accelerator, model: nn.Module, *arguments: Any, **options: Any) -> Any:
        kind = accelerator.state.distributed_type
        set_processes(distributed_type=DistributedType.NO)
        try:
            return prepare_model(accelerator, model, *arguments, **options)
        finally:
            set_processes(distributed_type=kind)

    patch("accelerate", Accelerator, prepare_model=prepare_without_ddp)
    patch("accelerate", data_loader, synchronize_rng_states=_seed_equally)


_seeded: set[Generator] = set()


def _seed_equally(kinds: Any, generator: Generator | None = None) -> None:
    """Give a loader's generator the same state on all workers, so that their shares of an epoch do not overlap."""
    if generator is not None and generator not in _seeded:
        generator.manual_seed(len(_seeded))
        _seeded.add(generator)


def stop_communicating() -> None:
    """Let `gather` and `reduce` return this worker's own values. Loaders still divide the data by rank."""
    if PartialState._shared_state:
        set_processes(distributed_type=DistributedType.NO)


def set_index(index: int) -> None:
    """Set the index of this process. The main process has 0."""
    if PartialState._shared_state:
        set_processes(process_index=index, local_process_index=index)
