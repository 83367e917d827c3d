"""Proves from the states of a script's ranks that none of them can go on, and names the likely mistake.

A rank that waits in an operation tells its number, and every rank tells the numbers of the operations that it has
begun. So a wait for a slow link or for a long evaluation never looks like a deadlock, however long it takes.
"""

from __future__ import annotations

from collections.abc import Sequence

from gosgd.launch.diagnosis.rank_state import Activity, RankState
from gosgd.launch.diagnosis.text import describe_ranks
from gosgd.launch.diagnosis.waits import GRADIENTS, MESSAGES

_SAME_STEPS = "all ranks need the same number of batches, and none may skip a backward pass alone"
_SAME_CALLS = "all ranks must call the same collective operations in the same order"


def is_deadlock(states: Sequence[RankState]) -> bool:
    """Return whether every rank has ended, or waits in an operation that only another such rank could complete."""
    size = max((state.ranks for state in states), default=0)
    founders = {state.rank: state for state in states if state.rank < size}
    if len(founders) < size or any(state.catches_up for state in founders.values()):
        return False
    running = [state for state in founders.values() if state.activity is not Activity.ENDED]
    return bool(running) and all(_waits_in_vain(state, founders) for state in running)


def _waits_in_vain(state: RankState, founders: dict[int, RankState]) -> bool:
    if state.activity is not Activity.WAITS or state.wait is None:
        return False
    others = [founders[rank] for rank in state.wait.needs if rank != state.rank and rank in founders]
    if any(_calls_another_operation(state, other) for other in others):
        return True
    return state.wait.is_blocking and not all(state.wait.is_among(other.begun) for other in others)


def _calls_another_operation(state: RankState, other: RankState) -> bool:
    """Return whether two ranks have different operations at the same place in the order of their group."""
    if state.wait is None or other.wait is None or state.wait.operation in MESSAGES:
        return False
    return state.wait.numbers == other.wait.numbers and state.wait.operation != other.wait.operation


def likely_mistake(states: Sequence[RankState]) -> str:
    """Describe what usually leads to a deadlock like this one."""
    operations = {state.rank: state.wait.operation for state in states if state.wait and state.wait.numbers}
    summing = [rank for rank, operation in operations.items() if operation == GRADIENTS]
    calling = [state for state in states if state.rank in operations and state.rank not in summing]
    if ended := [state.rank for state in states if state.activity is Activity.ENDED]:
        return f"the script has ended early on {describe_ranks(ended)}; {_SAME_STEPS if summing else _SAME_CALLS}"
    if all(operation in MESSAGES for operation in operations.values()):
        return "each rank waits for the other one first; let one send first and the other receive, or use isend"
    if not (summing and calling):
        return f"an operation is called on some ranks only; {_SAME_CALLS}"
    who, names = describe_ranks([state.rank for state in calling]), {operations[state.rank] for state in calling}
    if min(state.epochs for state in calling) > max(state.epochs for state in states if state.rank in summing):
        return f"the epoch has had fewer steps on {who}; {_SAME_STEPS}"
    return f"{' or '.join(sorted(names))} is called on {who} only, or the loop has had fewer steps there; {_SAME_CALLS}"
