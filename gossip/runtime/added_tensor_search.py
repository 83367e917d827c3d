"""Periodically looks for tensors that change during training but are not exchanged, such as newly unfrozen layers."""

import logging

from torch import Tensor

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import share_with_neighbors
from gosgd.gossip.weights.added_tensors import (
    REASON_MODIFIED,
    REASON_OUTSIDE_MODEL,
    REASON_UNFROZEN,
    AddedTensor,
    AddedTensorFinder,
)
from gosgd.gossip.weights.sharded_replicas import local_part
from gosgd.gossip.weights.tensor_pieces import checksum
from gosgd.gossip.weights.weight_checks import CHECK_INTERVAL, WeightChecks

_log = logging.getLogger("gosgd")
_SEARCH_INTERVAL_STEPS = 20
_FROZEN_CHECK_INTERVAL_STEPS = 100
"""Steps between checks that frozen parameters are unchanged. They are also checked after steps 1, 2, 4, 8 and 16."""
_FIXES = {
    REASON_UNFROZEN: "add or unfreeze parameters before you attach the model",
    REASON_OUTSIDE_MODEL: "attach its module too, as in attach([model, other], optimizer)",
}
_ADOPTION_NOTE = (
    "Such a tensor is exchanged only if the job uses the method gosgd on one host, with one process per worker and"
    " exchange.trace off, and if the tensor is on the same device as the weights and has a dtype of 16 bits or more"
)


class AddedTensorSearch:
    """Reports tensors that change during training but are not exchanged between the workers.

    Attributes:
        exchanges_added_tensors: whether the method exchanges them after all.
        harmless_reasons: `AddedTensor.reason` values that need no warning, because such tensors stay equal on all
            workers.
        stopping_reasons: those that stop the job. For the others, the copies may well be equal, or meant to differ.
        compares_copies: whether to stop the job if such copies, or buffers of another dtype, do differ.
    """

    exchanges_added_tensors = False
    compares_copies = True

    def __init__(self, job: Job, tensors: AddedTensorFinder) -> None:
        self._job = job
        self._reported_reasons: set[str] = set()
        self._first_checksums: dict[str, int] = {}
        self._modified: dict[str, AddedTensor] = {}
        self.tensors = tensors
        self.checks = WeightChecks(tensors.flat, job.rank, job.checks)
        self.harmless_reasons: set[str] = set()
        self.stopping_reasons = set(_FIXES)

    def values_by_name(self) -> dict[str, Tensor]:
        """Return the separately exchanged tensors to checkpoint. This base class has none."""
        return {}

    def load_by_name(self, values: dict[str, Tensor]) -> None:
        """Load the checkpointed values of tensors such as late-unfrozen layers, even if they are still frozen here."""
        tensors_by_name = {added.name: added.find() for added in self.tensors.search(compare_values=False)}
        for name, tensor in (tensors_by_name | self.values_by_name()).items():
            if tensor is not None and name in values:
                tensor.data.copy_(values[name])

    def after_step(self, process_steps: int) -> None:
        self.checks.stop_counting()
        if process_steps % CHECK_INTERVAL == 0 and not self.exchanges_added_tensors:
            self.checks.check_all_exchanged()
        is_early_step = process_steps in (1, 2, 4, 8, 16)
        if is_early_step or process_steps % _SEARCH_INTERVAL_STEPS == 0:
            compare_values = is_early_step or process_steps % _FROZEN_CHECK_INTERVAL_STEPS == 0
            self.update(compare_values)
            if compare_values and self.compares_copies and REASON_MODIFIED not in self.harmless_reasons:
                self._compare_copies(process_steps)

    def after_training(self, steps: int) -> None:
        if steps == 0 and self._job.workers > 1:  # resuming a finished job does not warn, since `steps` is restored
            self.checks.report_no_steps()
        self.update(compare_values=True)
        if not self.exchanges_added_tensors:
            self.checks.warn_if_incomplete()

    def _compare_copies(self, process_steps: int) -> None:
        """A single number is left out, because it may follow the job's step, at which asynchronous workers differ."""
        candidates = [*self._modified.values(), *self.tensors.buffers_of_other_dtypes()]
        tensors = {one.name: tensor for one in candidates if (tensor := one.find()) is not None and tensor.numel() > 1}
        checksums = {name: int(checksum(local_part(tensor))) for name, tensor in tensors.items()}
        changed = {name: one for name, one in checksums.items() if self._first_checksums.setdefault(name, one) != one}
        if not changed:
            return
        try:
            neighbors = share_with_neighbors(self._job, f"copies-{process_steps}", changed)
        except RuntimeError, OSError:  # asynchronous workers outlive the host of the store
            return
        for theirs in neighbors.values():
            if names := [name for name, value in changed.items() if theirs.get(name, value) != value]:
                self.compares_copies = False
                self._job.checks.fail(
                    "unexchanged_tensors",
                    f"the tensor {names[0]!r} changes during training, but is not exchanged, so the workers' copies"
                    " differ; leave it unfrozen, give it the dtype of the weights, or list it in exchange.local",
                )
                return

    def update(self, compare_values: bool) -> None:
        """Look for tensors that change but are not exchanged, unless the job can never have a second worker."""
        if self._job.directory.capacity > 1:
            self._handle_added_tensors({added.name: added for added in self.tensors.search(compare_values)})

    def _handle_added_tensors(self, current: dict[str, AddedTensor]) -> None:
        for added_tensor in current.values():
            if added_tensor.reason:
                self._report_not_exchanged(added_tensor)

    def _report_not_exchanged(self, added: AddedTensor) -> None:
        if added.reason == REASON_MODIFIED:
            self._modified[added.name] = added
        if added.reason in self._reported_reasons or added.reason in self.harmless_reasons:
            return
        problem = f"the tensor {added.name!r} {added.reason}. It is not exchanged, so each worker keeps its own copy"
        if added.reason not in self.stopping_reasons:
            self._reported_reasons.add(added.reason)
            _log.warning("worker %d: %s. %s", self._job.rank, problem, _ADOPTION_NOTE)
        elif self._has_changed(added):
            self._reported_reasons.add(added.reason)
            self._job.checks.fail("unexchanged_tensors", f"{problem}; {_FIXES[added.reason]}")

    def _has_changed(self, added: AddedTensor) -> bool:
        """A parameter may require gradients and never get any."""
        tensor = added.find()
        assert tensor is not None
        current = int(checksum(local_part(tensor)))
        return self._first_checksums.setdefault(added.name, current) != current
