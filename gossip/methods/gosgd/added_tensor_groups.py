"""Averages tensors that are created or unfrozen after the model's weights were flattened into one vector.

The first worker to detect such tensors lists them as a *group*, in a numbered file in shared memory. Each group is a
separate gossip job in which that worker starts with all the push-sum weight. All other workers join without blocking,
even before their scripts have the tensors, because any worker may end up holding the final averaged model.
"""

import json
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor, nn

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.methods.gosgd.vector_gossip import VectorGossip
from gosgd.gossip.runtime.added_tensor_search import AddedTensorSearch
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.added_tensors import REASON_UNFROZEN, AddedTensor, AddedTensorFinder
from gosgd.utils.atomic_files import write_shm_text

_log = logging.getLogger("gosgd")
_MAX_NAMES_SHOWN = 6
_FIRST_DIRECTORY_INDEX = 1000
"""Late-added tensors get numbered shared-memory directories, as model shards do. Start high to avoid collisions."""
_WAIT_FOR_ANNOUNCER_S = 5.0
"""If no peer can supply values for newly added tensors for this long, a worker continues with its local values."""


class TensorGroup:
    """Tensors created or unfrozen during training, which are averaged together in a second gossip exchange.

    The exchange uses placeholder parameters, so it can run before this worker has created the real tensors. It sends
    only after it has received values.

    Args:
        layout: name, shape and dtype of each tensor.
        local_tensors: the tensors that this worker already has, by name.
        leader: the exchange of the model, whose options and message rate the group copies.
    """

    def __init__(
        self,
        layout: Sequence[tuple[str, list[int], str]],
        local_tensors: dict[str, AddedTensor],
        leader: VectorGossip,
        job: Job,
        mass: int,
    ) -> None:
        module = nn.Module()
        self.placeholders: dict[str, Tensor] = {}
        self._bound_tensors: dict[str, AddedTensor] = {}
        for name, shape, dtype in layout:
            values = torch.zeros(shape, dtype=getattr(torch, dtype), device=leader.flat.vector.device)
            self.placeholders[name] = nn.Parameter(values, requires_grad=False)
            module._parameters[name] = self.placeholders[name]  # type: ignore[assignment]
        options = leader.options.model_dump() | {"rho": leader.policy.rho, "local": None, "rule": None}
        self.exchange = VectorGossip(module, job=job, seed=leader.seed, leader=leader, mass=mass, **options)
        self._leader = leader
        self._weights_last_seen = time.monotonic()
        self.bind(local_tensors)
        self.exchange.start_without_waiting()

    @property
    def is_waiting(self) -> bool:
        """Whether this worker has never had valid values for these tensors."""
        return self.exchange.status.state == State.JOINING and not self.exchange.is_recovering

    def merge_before_update(self) -> None:
        self.restore_views()
        if self.exchange.status.state != State.JOINING:
            self.exchange.flat.check()
            self.exchange.merge_before_update()

    def step(self) -> None:
        self.restore_views()
        self.exchange.steps = self._leader.steps - 1
        if self.is_waiting:
            self.exchange.flat.check()
            self._poll_for_weights()
        else:
            self.exchange.policy.rho = self._leader.policy.rho
            self.exchange.step()

    def answer(self) -> None:
        if self.is_waiting:
            self._poll_for_weights()
        else:
            self.exchange.answer()

    def _poll_for_weights(self) -> None:
        self.exchange.receive()
        now = time.monotonic()
        if not self.is_waiting or not first_weights.weights_are_lost(self.exchange.queue):
            self._weights_last_seen = now
        elif now - self._weights_last_seen > _WAIT_FOR_ANNOUNCER_S:
            self.exchange.status.activate_with_local_weights()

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


class AddedTensorGroups(AddedTensorSearch):
    """Manages a separate gossip exchange for each group of tensors created or unfrozen during training."""

    exchanges_added_tensors = True

    def __init__(self, leader: VectorGossip, tensors: AddedTensorFinder, show: Callable[[str], None]) -> None:
        super().__init__(leader.job, tensors)
        self._leader = leader
        self._show = show
        self.groups: list[TensorGroup] = []

    @property
    def exchanges(self) -> list[VectorGossip]:
        return [group.exchange for group in self.groups]

    def values_by_name(self) -> dict[str, Tensor]:
        """Return all exchanged tensors that were created or unfrozen during training, for a checkpoint."""
        return {name: tensor.data for group in self.groups for name, tensor in group.placeholders.items()}

    def after_step(self, process_steps: int) -> None:
        super().after_step(process_steps)
        for group in self.groups:
            group.step()

    def join_announced_groups(self) -> None:
        if self._next_announcement_path().exists():
            self.update(compare_values=False)

    def _handle_added_tensors(self, local_tensors: dict[str, AddedTensor]) -> None:
        """Start averaging the new tensors that peers have reported, then report any others that this worker trains."""
        if not self.exchanges_added_tensors:
            super()._handle_added_tensors(local_tensors)
            return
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
            proposal = json.dumps({"announcer": self._leader.me, "layout": layout})
            write_shm_text(self._next_announcement_path(), proposal, replace=False)
        return bool(layout)

    def _can_average(self, tensor: Tensor) -> bool:
        return tensor.device == self._leader.flat.vector.device and tensor.element_size() > 1

    def _join_next_group(self, local_tensors: dict[str, AddedTensor]) -> None:
        announcement = json.loads(self._next_announcement_path().read_text("utf-8"))
        directory = self._job.directory.shard_directory(_FIRST_DIRECTORY_INDEX + len(self.groups))
        # `supervised=True` stops this exchange from deleting its shared memory; the model's exchange does that.
        job = replace(self._job, directory=directory, supervised=True)
        is_creator = WorkerId(*announcement["announcer"]) == self._leader.me
        group = TensorGroup(announcement["layout"], local_tensors, self._leader, job, TOTAL_MASS if is_creator else 0)
        self.groups.append(group)
        first_name, *other_names = group.placeholders
        _log.info("worker %d: also exchanges %r and %d more tensors", self._job.rank, first_name, len(other_names))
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
