"""Warns if workers train on the same samples because the script does not shard its data."""

import hashlib
import logging
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory

_log = logging.getLogger("gosgd")


class SameSamplesCheck:
    """Compares the first batch of this worker with those of the others on its host."""

    def __init__(self, directory: ShmDirectory) -> None:
        self._directory = directory
        self._done = False

    def watch(self, model: nn.Module) -> None:
        # Use a closure, because a deep copy of the model would copy a bound method together with this object.
        def look(module: nn.Module, inputs: Any, named_inputs: Any) -> None:
            if not torch.compiler.is_compiling() and module.training and torch.is_grad_enabled():
                hook.remove()
                self.compare((inputs, named_inputs))

        hook = model.register_forward_pre_hook(look, with_kwargs=True)

    def compare(self, batch: Any) -> None:
        """Warn if another worker started with the same batch. Only the first call checks, and it syncs the GPU."""
        if self._done:
            return
        self._done = True
        tensors = [leaf for leaf in tree_leaves(batch) if isinstance(leaf, Tensor) and leaf.layout == torch.strided]
        digest = hashlib.sha256()
        for tensor in tensors:
            digest.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
        if tensors and not self._directory.claim(f"first-batch-{digest.hexdigest()}"):
            _log.warning(
                "two workers begin with the same batch, but each worker should train on different samples; use"
                " gosgd.JobSampler, or shard the data by torch.distributed.get_rank()"
            )
