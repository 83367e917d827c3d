"""Exchange of added tensors, for which the vector of a running job has no room.

The first worker that finds such tensors announces them as a *group*, in a numbered file of the job directory. Each
group is a gossip job of its own, in which that worker has all mass. Every other worker joins it without waiting, even
if its script has not unfrozen or created the tensors yet, because it may be the one that ends with the consensus.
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
from gosgd.gossip.weights.added_tensors import UNFROZEN, AddedTensor, AddedTensors
from gosgd.utils.atomic_files import write_text_in_job

_log = logging.getLogger("gosgd")
_NAMED = 6
_FIRST_DIRECTORY = 1000
"""Groups use the directories of shards with numbers that no sharded model reaches."""


class GroupExchange(Protocol):
    """The part of `Exchange` that a group uses."""

    status: OwnStatus

    def start(self) -> bool: ...

    def step(self) -> None: ...


E = TypeVar("E", bound=GroupExchange)
OpenGroup = Callable[[nn.Module, Job, bool], E]
"""Opens the exchange of a module in a job. The flag is true for the worker that has announced the group."""


class TensorGroup(Generic[E]):
    """Added tensors that are exchanged together. The tensors of the script share the memory of its placeholders.

    Args:
        layout: name, shape and dtype of each tensor.
        present: the tensors that this worker has already, by name.
    """

    exchange: E

    def __init__(
        self, layout: Sequence[tuple[str, list[int], str]], present: dict[str, AddedTensor], device: torch.device
    ) -> None:
        self.module = nn.Module()
        self.placeholders: dict[str, Tensor] = {}
        self._bound: dict[str, AddedTensor] = {}
        for name, shape, dtype in layout:
            values = torch.zeros(shape, dtype=getattr(torch, dtype), device=device)
            self.placeholders[name] = nn.Parameter(values, requires_grad=False)
            self.module._parameters[name] = self.placeholders[name]  # type: ignore[assignment]
        self._present = present

    def open(self, open_group: OpenGroup[E], job: Job, announced: bool) -> None:
        """Open the exchange with this worker's values, and start it."""
        self.exchange = open_group(self.module, job, announced)
        self.bind(self._present)
        self._present = {}
        self.exchange.start()

    def unbound(self) -> list[str]:
        """Return the names of the tensors that this worker's script does not have."""
        return [name for name in self.placeholders if name not in self._bound]

    def bind(self, present: dict[str, AddedTensor]) -> None:
        """Connect tensors that have appeared. They take the values of the group if it has received any."""
        for name in self.unbound():
            tensor = present[name].find() if name in present else None
            placeholder = self.placeholders[name]
            if tensor is not None and _layout(tensor) == _layout(placeholder):
                self._bound[name] = present[name]
                if self.exchange.status.state == State.ACTIVE:
                    tensor.data = placeholder.data
        self.restore_views()

    def restore_views(self) -> None:
        """Take over the values of tensors that have new memory, as after `load_state_dict` of an optimizer."""
        for name, added in self._bound.items():
            tensor = added.find()
            placeholder = self.placeholders[name]
            if tensor is not None and tensor.data_ptr() != placeholder.data_ptr():
                placeholder.data.copy_(tensor.detach())
                tensor.data = placeholder.data


def _layout(tensor: Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype, tensor.device


class AddedTensorGroups(AddedTensorSearch, Generic[E]):
    """The groups of one worker.

    Args:
        show: prints a line for the user.

    Attributes:
        groups: in the order of their announcements.
    """

    exchanges_them = True

    def __init__(
        self,
        job: Job,
        me: WorkerId,
        tensors: AddedTensors,
        device: torch.device,
        open_group: OpenGroup[E],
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
        """The exchange of each group."""
        return [group.exchange for group in self.groups]

    def values_by_name(self) -> dict[str, Tensor]:
        """Return the tensors of all groups, for a checkpoint."""
        return {name: tensor.data for group in self.groups for name, tensor in group.placeholders.items()}

    def after_step(self, process_steps: int) -> None:
        """Search for added tensors if it is due, and make a step in the exchange of each group."""
        super().after_step(process_steps)
        for group in self.groups:
            group.restore_views()
            group.exchange.step()

    def follow(self) -> None:
        """Join the groups that other workers have announced since the last call."""
        if self._announcement().exists():
            self.update(compare_values=False)

    def _handle(self, present: dict[str, AddedTensor]) -> None:
        """Join the groups of others, and announce the tensors that training changes and no group contains."""
        for group in self.groups:
            group.bind(present)
        while True:
            if self._announcement().exists():
                self._join(present)
                continue
            covered = {name for group in self.groups for name in group.placeholders}
            missing = [added for name, added in present.items() if added.reason and name not in covered]
            if not self._announce(missing):
                return

    def _announcement(self) -> Path:
        return self._job.directory.path / f"group-{len(self.groups)}.json"

    def _announce(self, missing: list[AddedTensor]) -> bool:
        """Propose the next group, and return whether there was anything to propose. Another worker may be faster."""
        layout = []
        for added in missing:
            tensor = added.find()
            if tensor is not None and self._can_average(tensor):
                layout.append((added.name, list(tensor.shape), str(tensor.dtype).removeprefix("torch.")))
            else:
                self._warn(added)
        if layout:
            proposal = json.dumps({"announcer": self._worker_id, "layout": layout})
            write_text_in_job(self._announcement(), proposal, replace=False)
        return bool(layout)

    def _can_average(self, tensor: Tensor) -> bool:
        return tensor.device == self._device and tensor.element_size() > 1

    def _join(self, present: dict[str, AddedTensor]) -> None:
        announcement = json.loads(self._announcement().read_text())
        directory = self._job.directory.of_shard(_FIRST_DIRECTORY + len(self.groups))
        group: TensorGroup[E] = TensorGroup(announcement["layout"], present, self._device)
        # The exchange of the vector removes the directory.
        job = replace(self._job, directory=directory, supervised=True)
        announced = WorkerId(*announcement["announcer"]) == self._worker_id
        group.open(self._open_group, job, announced)
        self.groups.append(group)
        first, *others = group.placeholders
        _log.info("worker %d: also exchanges %r and %d more tensors", self._worker_id.rank, first, len(others))
        if announced:
            self._report([present[name] for name in group.placeholders])

    def _report(self, adopted: list[AddedTensor]) -> None:
        """Tell the user, because averaging a personal head or an optimizer's anchor changes the algorithm."""
        for reason in dict.fromkeys(added.reason for added in adopted):
            names = [repr(added.name) for added in adopted if added.reason == reason]
            more = f" and {len(names) - _NAMED} more" if len(names) > _NAMED else ""
            opt_out = "local=[patterns]" if reason == UNFROZEN else "adopt=False (in YAML, exchange.adopt: false)"
            self._show(
                f"GoSGD also averages {', '.join(names[:_NAMED])}{more}: each {reason}. To keep them on each worker,"
                f" set the option {opt_out}"
            )

    def warn_about_unbound(self) -> None:
        """Warn if other workers have trained tensors that this worker's script has never created."""
        names = [name for group in self.groups for name in group.unbound()]
        if names:
            _log.warning(
                "worker %d: this worker lacks %r and %d more tensors that other workers have trained; create these"
                " tensors on every worker",
                self._worker_id.rank,
                names[0],
                len(names) - 1,
            )
