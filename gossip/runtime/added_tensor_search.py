"""Periodically looks for tensors that change during training but are not exchanged, such as newly unfrozen layers."""

from __future__ import annotations

import logging

from torch import Tensor

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.added_tensors import AddedTensor, AddedTensorFinder

_log = logging.getLogger("gosgd")
_SEARCH_INTERVAL_STEPS = 20
_FROZEN_CHECK_INTERVAL_STEPS = 100
"""Steps between checks that frozen parameters are unchanged. They are also checked after steps 1, 2, 4, 8 and 16."""


class AddedTensorSearch:
    """Warns about tensors that change during training but are not exchanged between the workers.

    Attributes:
        harmless_reasons: `AddedTensor.reason` values that need no warning, because such tensors stay equal on all
            workers.
    """

    exchanges_added_tensors = False

    def __init__(self, job: Job, tensors: AddedTensorFinder) -> None:
        self._job = job
        self._warned_reasons: set[str] = set()
        self.tensors = tensors
        self.harmless_reasons: set[str] = set()

    def values_by_name(self) -> dict[str, Tensor]:
        """Return the separately exchanged tensors to checkpoint. This base class only warns, so it has none."""
        return {}

    def load_by_name(self, values: dict[str, Tensor]) -> None:
        """Load the checkpointed values of tensors such as late-unfrozen layers, even if they are still frozen here."""
        tensors_by_name = {added.name: added.find() for added in self.tensors.search(compare_values=False)}
        for name, tensor in (tensors_by_name | self.values_by_name()).items():
            if tensor is not None and name in values:
                tensor.data.copy_(values[name])

    def after_step(self, process_steps: int) -> None:
        is_early_step = process_steps in (1, 2, 4, 8, 16)
        if is_early_step or process_steps % _SEARCH_INTERVAL_STEPS == 0:
            self.update(compare_values=is_early_step or process_steps % _FROZEN_CHECK_INTERVAL_STEPS == 0)

    def update(self, compare_values: bool) -> None:
        """Look for tensors that change but are not exchanged, unless the job can never have a second worker."""
        if self._job.directory.capacity > 1:
            self._handle_added_tensors({added.name: added for added in self.tensors.search(compare_values)})

    def _handle_added_tensors(self, current: dict[str, AddedTensor]) -> None:
        for added_tensor in current.values():
            if added_tensor.reason:
                self._warn_not_exchanged(added_tensor)

    def _warn_not_exchanged(self, added_tensor: AddedTensor) -> None:
        if added_tensor.reason not in self._warned_reasons and added_tensor.reason not in self.harmless_reasons:
            self._warned_reasons.add(added_tensor.reason)
            _log.warning(
                "worker %d: the tensor %r %s. It is not exchanged, so each worker keeps its own copy. Such a tensor is"
                " exchanged only if the job uses the method gosgd on one host, with one process per worker and"
                " exchange.trace off, and if the tensor is on the same device as the weights and has a dtype of 16"
                " bits or more",
                self._job.rank,
                added_tensor.name,
                added_tensor.reason,
            )
