"""The state of all process groups in one process of a script."""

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

_REDUCE_FUNCTIONS: dict[Any, Callable[[Tensor, Tensor], Tensor]] = {
    Reduction.SUM: torch.add,
    Reduction.AVG: torch.add,
    Reduction.PRODUCT: torch.mul,
    Reduction.MIN: torch.minimum,
    Reduction.MAX: torch.maximum,
    Reduction.BAND: torch.bitwise_and,
    Reduction.BOR: torch.bitwise_or,
    Reduction.BXOR: torch.bitwise_xor,
}
_FIRST_NUMBER_IN_STEP = 2**32


class ScriptCollectives:
    """Holds the script's process groups, and the cached results that a restarted script needs.

    Attributes:
        replaces_groups: whether each new process group is a `ScriptGroup`, whichever backend the script requests.
        device_id: the argument of `init_process_group`.
    """

    def __init__(self, ranks: Ranks) -> None:
        self.replaces_groups = False
        self.device_id: torch.device | None = None
        self._ranks = ranks
        self._results = KeptResults(ranks)
        self._groups: dict[str, GroupState] = {}

    def new_group(self, name: str, members: Sequence[int], timeout_s: float, uses_gpus: bool) -> GroupState:
        """Register a new group and return its state. Add "+" to a name that torch reuses after destroying a group."""
        while name in self._groups:
            self._groups[name].roll_calls.close()
            name += "+"
        self._groups[name] = GroupState(self._ranks, self._results, name, members, timeout_s, uses_gpus)
        self._groups[name].device_id = self.device_id
        return self._groups[name]

    @property
    def newest_group(self) -> GroupState:
        return next(reversed(self._groups.values()))

    @property
    def default_group(self) -> GroupState:
        """The group of the last `init_process_group`."""
        return next(one for name, one in reversed(self._groups.items()) if name.rstrip("+") == "0")

    def agree_anew(self) -> None:
        """Force a membership agreement before each group's next operation. All ranks must call this together."""
        for group in self._groups.values():
            group.direct.clear()
            group.plain = None

    def begin_step(self, forgets_before: Position | None) -> None:
        """Reset the numbering of collectives, so that all ranks agree on it even if a replay has skipped some.

        Also drop the cached results from before the position `forgets_before`, because the journal has them.
        """
        for group in self._groups.values():
            group.counts["collective"] = _FIRST_NUMBER_IN_STEP
        if forgets_before is not None:
            self._results.forget(forgets_before)

    def serve(self) -> None:
        """Publish the cached results of recent steps if another rank needs them, or will after its restart."""
        ranks = self._ranks
        if not ranks.own.holds_results:
            return
        is_missing = (ranks.presence(*other) is not Presence.PRESENT for other in ranks.others().items())
        teams = (team for group in self._groups.values() for team, _ in group.direct.values())
        if any(is_missing) or any(team.has_failed() for team in teams):
            self._results.publish()

    def once(self, kind: str, run: Callable[[], Any], repeat: Callable[[Any], Any]) -> Any:
        """Call `run`, which may issue several collectives, and record its result. In a replay, call `repeat` instead.

        `repeat` receives the result that `run` returned originally, or None if there is no record of it.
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
            issued = {key: self._groups[key].counts["collective"] - count for key, count in before.items()}
            ranks.board.put(name, pickle.dumps((result, issued)))
            return result
        result, issued = (None, {}) if record is None else pickle.loads(record)
        for key in issued.keys() & self._groups.keys():
            self._groups[key].counts["collective"] += issued[key]
        return repeat(result)

    def reduce_latest(self, group: GroupState, call: CollectiveCall, place: int) -> Sequence[Tensor]:
        """Reduce without waiting: publish this rank's inputs, and combine them with the other ranks' latest ones.

        `place` identifies the call site. This rank's inputs substitute for inputs that are missing or differ in shape.
        """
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
            results = list(map(_REDUCE_FUNCTIONS[call.reduction], results, values))
        return [result / len(group.members) for result in results] if call.reduction == Reduction.AVG else results

    def publish_last_results(self) -> None:
        """Publish the results of the last collectives, because those collectives may still fail on a slower rank."""
        self._results.publish()

    def close(self) -> None:
        self.publish_last_results()
        for group in self._groups.values():
            group.roll_calls.close()
