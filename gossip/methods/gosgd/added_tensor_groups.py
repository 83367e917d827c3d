"""Averages tensors that are created or unfrozen after the model's weights were flattened into one vector.

The first worker to detect such tensors lists them as a *group*, in a numbered file in shared memory. Each group is a
separate gossip job in which that worker starts with all the push-sum weight. All other workers join without blocking,
even before their scripts have the tensors, because any worker may end up holding the final averaged model.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Generic, Protocol, TypeVar

import torch
from torch import Tensor, nn

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.status import OwnStatus
from gosgd.gossip.runtime.added_tensor_search import AddedTensorSearch
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.added_tensors import REASON_UNFROZEN, AddedTensor, AddedTensorFinder
from gosgd.utils.atomic_files import write_shm_text

_log = logging.getLogger("gosgd")
_MAX_NAMES_SHOWN = 6
_FIRST_DIRECTORY_INDEX = 1000
"""Late-added tensors get numbered shared-memory directories, as model shards do. Start high to avoid collisions."""


class GroupExchange(Protocol):
    """The subset of the `Exchange` interface that a `TensorGroup` needs."""

    status: OwnStatus

    def start(self) -> bool: ...

    def step(self) -> None: ...


E = TypeVar("E", bound=GroupExchange)
GroupExchangeFactory = Callable[[nn.Module, Job, bool], E]
"""Builds the exchange for tensors added during training. The bool is True on the worker that detected them first."""


class TensorGroup(Generic[E]):
    """Tensors created or unfrozen during training, which are averaged together in a separate gossip exchange.

    The exchange uses placeholder parameters, so it can run before this worker has created the real tensors.

    Args:
        layout: name, shape and dtype of each tensor.
        local_tensors: the tensors that this worker already has, by name.
    """

    exchange: E

    def __init__(
        self, layout: Sequence[tuple[str, list[int], str]], local_tensors: dict[str, AddedTensor], device: torch.device
    ) -> None:
        self.module = nn.Module()
        self.placeholders: dict[str, Tensor] = {}
        self._bound_tensors: dict[str, AddedTensor] = {}
        for name, shape, dtype in layout:
            values = torch.zeros(shape, dtype=getattr(torch, dtype), device=device)
            self.placeholders[name] = nn.Parameter(values, requires_grad=False)
            self.module._parameters[name] = self.placeholders[name]  # type: ignore[assignment]
        self._local_tensors = local_tensors

    def open(self, open_group: GroupExchangeFactory[E], job: Job, announced: bool) -> None:
        self.exchange = open_group(self.module, job, announced)
        self.bind(self._local_tensors)
        self._local_tensors = {}
        self.exchange.start()

    def tensors(self) -> list[Tensor]:
        """Return those of the group's tensors that this worker has."""
        return [tensor for added in self._bound_tensors.values() if (tensor := added.find()) is not None]

    def unbound_names(self) -> list[str]:
        return [name for name in self.placeholders if name not in self._bound_tensors]

    def bind(self, local_tensors: dict[str, AddedTensor]) -> None:
        """Point newly created tensors at the exchanged storage. Values already received from peers take precedence."""
        for name in self.unbound_names():
            tensor = local_tensors[name].find() if name in local_tensors else None
            placeholder = self.placeholders[name]
            if tensor is not None and _layout(tensor) == _layout(placeholder):
                self._bound_tensors[name] = local_tensors[name]
                if self.exchange.status.state == State.ACTIVE:
                    tensor.data = placeholder.data
        self.restore_views()

    def restore_views(self) -> None:
        """Move tensors back into the exchanged storage if theirs was replaced, for example by `load_state_dict`."""
        for name, added in self._bound_tensors.items():
            tensor = added.find()
            placeholder = self.placeholders[name]
            if tensor is not None and tensor.data_ptr() != placeholder.data_ptr():
                placeholder.data.copy_(tensor.detach())
                tensor.data = placeholder.data


def _layout(tensor: Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype, tensor.device


class AddedTensorGroups(AddedTensorSearch, Generic[E]):
    """Manages a separate gossip exchange for each group of tensors created or unfrozen during training."""

    exchanges_added_tensors = True

    def __init__(
        self,
        job: Job,
        me: WorkerId,
        tensors: AddedTensorFinder,
        device: torch.device,
        open_group: GroupExchangeFactory[E],
        show: Callable[[str], None],
    ) -> None:
        super().__init__(job, tensors)
        self._show = show
        self._worker_id = me
        self._device = device
        self._open_group = open_group
        self.groups: list[TensorGroup[E]] = []

    @property
    def exchanges(self) -> list[E]:
        return [group.exchange for group in self.groups]

    def values_by_name(self) -> dict[str, Tensor]:
        """Return all exchanged tensors that were created or unfrozen during training, for a checkpoint."""
        return {name: tensor.data for group in self.groups for name, tensor in group.placeholders.items()}

    def after_step(self, process_steps: int) -> None:
        super().after_step(process_steps)
        for group in self.groups:
            group.restore_views()
            group.exchange.step()

    def join_announced_groups(self) -> None:
        if self._next_announcement_path().exists():
            self.update(compare_values=False)

    def _handle_added_tensors(self, local_tensors: dict[str, AddedTensor]) -> None:
        """Start averaging the new tensors that peers have reported, then report any others that this worker trains."""
        for group in self.groups:
            group.bind(local_tensors)
        while True:
            if self._next_announcement_path().exists():
                self._join_next_group(local_tensors)
                continue
            grouped_names = {name for group in self.groups for name in group.placeholders}
            ungrouped = [added for name, added in local_tensors.items() if added.reason and name not in grouped_names]
            if not self._announce_group(ungrouped):
                return

    def _next_announcement_path(self) -> Path:
        return self._job.directory.path / f"group-{len(self.groups)}.json"

    def _announce_group(self, ungrouped: list[AddedTensor]) -> bool:
        """List new tensors in a file for all workers (first writer wins). Return False if none can be averaged."""
        layout = []
        for added in ungrouped:
            tensor = added.find()
            if tensor is not None and self._can_average(tensor):
                layout.append((added.name, list(tensor.shape), str(tensor.dtype).removeprefix("torch.")))
            else:
                self._report_not_exchanged(added)
        if layout:
            proposal = json.dumps({"announcer": self._worker_id, "layout": layout})
            write_shm_text(self._next_announcement_path(), proposal, replace=False)
        return bool(layout)

    def _can_average(self, tensor: Tensor) -> bool:
        return tensor.device == self._device and tensor.element_size() > 1

    def _join_next_group(self, local_tensors: dict[str, AddedTensor]) -> None:
        announcement = json.loads(self._next_announcement_path().read_text("utf-8"))
        directory = self._job.directory.shard_directory(_FIRST_DIRECTORY_INDEX + len(self.groups))
        group: TensorGroup[E] = TensorGroup(announcement["layout"], local_tensors, self._device)
        # `supervised=True` stops this exchange from deleting its shared memory; the model's exchange does that.
        job = replace(self._job, directory=directory, supervised=True)
        is_creator = WorkerId(*announcement["announcer"]) == self._worker_id
        group.open(self._open_group, job, is_creator)
        self.groups.append(group)
        first_name, *other_names = group.placeholders
        _log.info(
            "worker %d: also exchanges %r and %d more tensors", self._worker_id.rank, first_name, len(other_names)
        )
        if is_creator:
            self._log_added_tensors([local_tensors[name] for name in group.placeholders])

    def _log_added_tensors(self, added_tensors: list[AddedTensor]) -> None:
        """Tell the user which extra tensors are now averaged, since they may have been meant to stay per worker."""
        for reason in dict.fromkeys(added.reason for added in added_tensors):
            names = [repr(added.name) for added in added_tensors if added.reason == reason]
            overflow_suffix = f" and {len(names) - _MAX_NAMES_SHOWN} more" if len(names) > _MAX_NAMES_SHOWN else ""
            opt_out_option = (
                "local=[patterns]" if reason == REASON_UNFROZEN else "adopt=False (in YAML, exchange.adopt: false)"
            )
            self._show(
                f"GoSGD also averages {', '.join(names[:_MAX_NAMES_SHOWN])}{overflow_suffix}: each {reason}. To keep"
                f" them on each worker, set the option {opt_out_option}"
            )

    def check_all_bound(self) -> None:
        """Stop if other workers have trained tensors that this worker, which holds the final model, never created."""
        if names := [name for group in self.groups for name in group.unbound_names()]:
            self._job.checks.fail(
                "unexchanged_tensors",
                f"the final model lacks {names[0]!r} and {len(names) - 1} more tensors that other workers have trained;"
                " create these tensors on every worker",
            )
