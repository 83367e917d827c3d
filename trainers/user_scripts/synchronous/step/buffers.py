"""The buffers of a module in DDP: those of the lowest rank travel with the gradients, and the own ones are recorded."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gosgd.gossip.weights.tensor_pieces import checksum
from gosgd.trainers.user_scripts.journal.frames import Entry, describe, tensor_of
from gosgd.trainers.user_scripts.journal.journal import Journal
from gosgd.trainers.user_scripts.journal.stand_ins import is_plain
from gosgd.trainers.user_scripts.synchronous.step.step_group import StepGroup, broadcast_of

OWN_BYTES = 2**20
"""Of the buffers that a rank records in each step, and keeps beside those of the lowest rank."""


class OwnState(NamedTuple):
    """What forward passes have changed in a module.

    Attributes:
        buffers: one vector for each type.
        numbers: the attributes that differ from those in DDP's constructor, by their indices.
    """

    buffers: list[Tensor]
    numbers: list[tuple[int, Any]]

    def entry(self, journal: Journal) -> Entry:
        """Return it for the journal."""
        return Entry([list(map(describe, self.buffers)), self.numbers], list(map(journal.part_of, self.buffers)))

    @classmethod
    def of(cls, entry: Entry) -> OwnState:
        """Undo `entry`."""
        return cls(list(map(tensor_of, entry.about[0], entry.parts)), entry.about[1])


_NOTHING = OwnState([], [])


class Buffers:
    """The state that the forward passes of a module change, such as the statistics of batch normalization.

    Attributes:
        own: the state of this rank, while the script gets the weights of another one. None if it is not known.
    """

    def __init__(self, module: nn.Module) -> None:
        places: list[tuple[dict[str, Any], str]] = [
            (one._buffers, name) for one in module.modules() for name, value in one._buffers.items() if is_plain(value)
        ]
        places = [(owner, name) for owner, name in places if owner[name].dtype is not torch.bool]  # masks are constant
        self._groups: dict[Any, list[tuple[dict[str, Any], str]]] = {}
        self._large: list[tuple[dict[str, Any], str]] = []
        room = OWN_BYTES
        for owner, name in sorted(places, key=lambda place: place[0][place[1]].nbytes):
            room -= (buffer := owner[name]).nbytes
            group = self._groups.setdefault((buffer.dtype, buffer.device), []) if room >= 0 else self._large
            group.append((owner, name))
        self._large_checksums = self._checksums_of_large()
        attributes = [(vars(one), name) for one in module.modules() for name in vars(one)]
        self._attributes = [(owner, name) for owner, name in attributes if type(owner[name]) in (int, float)]
        self._first_numbers = self._numbers()
        self._received: list[Callable[[], None]] = []
        self.own: OwnState | None = None

    # ---- the rank's own

    def _numbers(self) -> list[Any]:
        return [owner.get(name) for owner, name in self._attributes]

    def _of_groups(self) -> list[list[Tensor]]:
        groups = (
            [owner[name] for owner, name in group if is_plain(owner.get(name))] for group in self._groups.values()
        )
        return [group for group in groups if group]

    def read(self) -> OwnState:
        """Return a copy."""
        numbers = self._numbers()
        if not self._groups and all(map(operator.is_, numbers, self._first_numbers)):
            return _NOTHING
        pairs = enumerate(zip(numbers, self._first_numbers, strict=True))
        changed = [(index, new) for index, (new, old) in pairs if new is not old and type(new) in (int, float)]
        return OwnState([_joined(group) for group in self._of_groups()], changed)

    def write(self, state: OwnState, with_numbers: bool = True) -> None:
        """Give the module a result of `read`."""
        for group, whole in zip(self._of_groups(), state.buffers, strict=False):
            if sum(one.numel() for one in group) == len(whole):
                _split_into(group, whole.to(group[0].device))
        for index, number in state.numbers if with_numbers else ():
            owner, name = self._attributes[index]
            owner[name] = number

    def _checksums_of_large(self) -> list[int]:
        return [int(checksum(owner[name])) for owner, name in self._large if is_plain(owner.get(name))]

    def changed_large_buffer(self) -> str:
        """Return the name of a buffer that has changed and is too large to be recorded, or an empty text."""
        pairs = zip(self._large, self._checksums_of_large(), self._large_checksums, strict=False)
        return next((name for (_, name), now, before in pairs if now != before), "")

    # ---- those of the lowest member

    def begin_broadcast(self, buffers: Sequence[Tensor], group: StepGroup, rank: int) -> Callable[[], None]:
        """Send some buffers of one type with the gradients. Call the result after `StepGroup.finish`.

        DDP would send them in its next forward pass, which may be an evaluation that a restarted rank is not part of.
        Until then a rank has its own ones, unless they are large.
        """
        whole = _joined(buffers)
        group.begin(broadcast_of([whole]), prepare_restore=lambda: lambda: _join_into(whole, buffers))
        if whole.nbytes > OWN_BYTES:
            return lambda: _split_into(buffers, whole)

        def keep() -> None:
            if rank == min(group.members, default=rank):
                return
            sent = _joined(buffers)

            def take() -> None:
                """A script that has changed them since, as timm does, has done so on the lowest rank too."""
                present = _joined(buffers)
                _split_into(buffers, torch.where((present == sent).all(), whole, present))

            self._received.append(take)

        return keep

    def expect(self, of_source: OwnState) -> None:
        """Let `take_received` give the module the state that the lowest rank has recorded at the last sum."""
        self._received = [lambda: self.write(of_source, with_numbers=False)]

    def take_received(self) -> None:
        """Do what DDP's broadcast does."""
        received, self._received = self._received, []
        for take in received:
            take()
        if received and self.own is not None:
            self.own = self.read()

    def drop_received(self) -> None:
        """Take note that a new broadcast replaces the last one."""
        self._received = []


def _joined(buffers: Sequence[Tensor]) -> Tensor:
    with torch.no_grad():
        return torch.cat([buffer.reshape(-1) for buffer in buffers])


def _parts(whole: Tensor, buffers: Sequence[Tensor]) -> list[Tensor]:
    parts = torch.split(whole, [buffer.numel() for buffer in buffers])
    return [part.view(buffer.shape) for part, buffer in zip(parts, buffers, strict=True)]


def _join_into(whole: Tensor, buffers: Sequence[Tensor]) -> None:
    torch._foreach_copy_(_parts(whole, buffers), [buffer.data for buffer in buffers])


def _split_into(buffers: Sequence[Tensor], whole: Tensor) -> None:
    torch._foreach_copy_([buffer.data for buffer in buffers], _parts(whole, buffers))  # a graph may need their versions
