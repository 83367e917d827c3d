"""All process groups of one process of a script."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.collectives.call import CollectiveCall, Reduction
from gosgd.extras.run.collectives.kept_results import KeptResults
from gosgd.extras.run.collectives.operations import GroupState
from gosgd.extras.run.ranks.ranks import Presence, Ranks
from gosgd.extras.run.ranks.status import Position
from gosgd.extras.run.ranks.tensor_records import decode, encode

_COMBINATIONS: dict[Any, Callable[[Tensor, Tensor], Tensor]] = {
    Reduction.SUM: torch.add,
    Reduction.AVG: torch.add,
    Reduction.PRODUCT: torch.mul,
    Reduction.MIN: torch.minimum,
    Reduction.MAX: torch.maximum,
    Reduction.BAND: torch.bitwise_and,
    Reduction.BOR: torch.bitwise_or,
    Reduction.BXOR: torch.bitwise_xor,
}
_FIRST_OF_STEP = 2**32


class ScriptCollectives:
    """Keeps the groups of a script, and the results that a restarted script needs.

    Attributes:
        replaces_groups: whether each new process group is a `ScriptGroup`, whatever backend the script names.
        device_id: as given to `init_process_group`.
    """

    def __init__(self, ranks: Ranks) -> None:
        self.replaces_groups = False
        self.device_id: torch.device | None = None
        self._ranks = ranks
        self._results = KeptResults(ranks)
        self._groups: dict[str, GroupState] = {}

    def new_group(self, name: str, members: Sequence[int], timeout_s: float, uses_gpus: bool) -> GroupState:
        """Return the state of a new group. torch uses a name again after `destroy_process_group`."""
        while name in self._groups:
            self._groups[name].roll_calls.close()
            name += "+"
        self._groups[name] = GroupState(self._ranks, self._results, name, members, timeout_s, uses_gpus)
        self._groups[name].device_id = self.device_id
        return self._groups[name]

    @property
    def newest_group(self) -> GroupState:
        """The group that the script has made last."""
        return next(reversed(self._groups.values()))

    @property
    def default_group(self) -> GroupState:
        """The group of the last `init_process_group`."""
        return next(one for name, one in reversed(self._groups.items()) if name.rstrip("+") == "0")

    def agree_anew(self) -> None:
        """Let the next operation of each group have a roll call. All ranks call this at the same place."""
        for group in self._groups.values():
            group.direct.clear()
            group.plain = None

    def begin_step(self, forgets_before: Position | None) -> None:
        """Reset the numbering of operations, so that ranks agree on it even if a replay has skipped some.

        Args:
            forgets_before: the position before which the journal has all results.
        """
        for group in self._groups.values():
            group.counts["collective"] = _FIRST_OF_STEP
        if forgets_before is not None:
            self._results.forget(forgets_before)

    def serve(self) -> None:
        """Publish the results of the last steps if another rank looks for them, or will after its restart."""
        ranks = self._ranks
        if not ranks.own.holds_results:
            return
        is_missing = (ranks.presence(*other) is not Presence.PRESENT for other in ranks.others().items())
        teams = (team for group in self._groups.values() for team, _ in group.direct.values())
        if any(is_missing) or any(team.has_failed() for team in teams):
            self._results.publish()

    def once(self, kind: str, run: Callable[[], Any], repeat: Callable[[Any], Any]) -> Any:
        """Call a function with several operations, unless this process only replays the script.

        Args:
            repeat: is called in its place then, with what it has returned earlier, or with None.
        """
        ranks = self._ranks
        counts = next(reversed(self._groups.values())).counts if self._groups else None
        if counts is None or self.newest_group.plain is not None:
            return run()
        name = f"{kind}-{ranks.own.position}-{ranks.visible_rank}-{counts[kind]}"
        counts[kind] += 1
        record = ranks.board.get(name) if ranks.own.generation or ranks.is_extra_worker else None
        if record is None and not (ranks.replays or ranks.is_extra_worker):
            before = {key: group.counts["collective"] for key, group in self._groups.items()}
            result = run()
            made = {key: self._groups[key].counts["collective"] - count for key, count in before.items()}
            ranks.board.put(name, pickle.dumps((result, made)))
            return result
        result, made = (None, {}) if record is None else pickle.loads(record)
        for key in made.keys() & self._groups.keys():
            self._groups[key].counts["collective"] += made[key]
        return repeat(result)

    def reduce_latest(self, group: GroupState, call: CollectiveCall, place: int) -> Sequence[Tensor]:
        """Publish this rank's inputs, and reduce them with the last ones of the others from the same place."""
        ranks, board = self._ranks, self._ranks.board
        prefix = f"latest-{place}-{group.name}"
        results = own = [tensor.detach().cpu() for tensor in call.inputs]
        if not ranks.is_extra_worker:
            board.replace(f"{prefix}-{ranks.rank}", *encode(None, own)[1])
        for rank in set(group.members) - {ranks.visible_rank}:
            record = board.get(f"{prefix}-{rank}")
            values = own if record is None else decode(record)[1]
            if [value.shape for value in values] != [value.shape for value in own]:
                values = own
            results = list(map(_COMBINATIONS[call.reduction], results, values))
        return [result / len(group.members) for result in results] if call.reduction == Reduction.AVG else results

    def publish_last_results(self) -> None:
        """Publish the results of the last operations, which may still fail on a slower rank."""
        self._results.publish()

    def close(self) -> None:
        """End all connections."""
        self.publish_last_results()
        for group in self._groups.values():
            group.roll_calls.close()
