"""Warning about workers that train on the same samples, because the script does not divide its data."""

from __future__ import annotations

import hashlib
import logging
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory

_log = logging.getLogger("gosgd")


class SameSamplesCheck:
    """Compares the first batch of this worker with those of the others on its host.

    Args:
        directory: of the job on this host.
    """

    def __init__(self, directory: ShmDirectory) -> None:
        self._directory = directory
        self._done = False

    def watch(self, model: nn.Module) -> None:
        """Take the inputs of the first forward pass in training mode as the first batch."""

        # This is a function and not a method, because a copy of the model must not contain a copy of this object.
        def look(module: nn.Module, inputs: Any, named_inputs: Any) -> None:
            if not torch.compiler.is_compiling() and module.training and torch.is_grad_enabled():
                hook.remove()
                self.compare((inputs, named_inputs))

        hook = model.register_forward_pre_hook(look, with_kwargs=True)

    def compare(self, batch: Any) -> None:
        """Warn if another worker has begun with this batch. Only the first call counts; it waits for the device."""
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
