"""Detects deadlocks among the ranks of a user script and suggests the likely cause.

Each rank reports the sequence numbers of the collectives it has started and of the collective it is blocked in.
Detection compares these numbers, so a slow link or a long evaluation is never mistaken for a deadlock.
"""

from collections.abc import Sequence

from gosgd.launch.diagnosis.rank_state import Activity, RankState
from gosgd.launch.diagnosis.text import describe_ranks
from gosgd.launch.diagnosis.waits import GRADIENT_ALL_REDUCE, P2P_OPERATIONS

_BATCH_COUNT_HINT = "all ranks need the same number of batches, and none may skip a backward pass alone"
_CALL_ORDER_HINT = "all ranks must call the same collective operations in the same order"


def is_deadlock(states: Sequence[RankState]) -> bool:
    """Return whether every running rank is blocked on a rank that has exited or is itself blocked."""
    world_size = max((state.ranks for state in states), default=0)
    initial_ranks = {state.rank: state for state in states if state.rank < world_size}
    if len(initial_ranks) < world_size or any(state.catches_up for state in initial_ranks.values()):
        return False
    running_states = [state for state in initial_ranks.values() if state.activity is not Activity.ENDED]
    return bool(running_states) and all(_is_stuck(state, initial_ranks) for state in running_states)


def _is_stuck(state: RankState, initial_ranks: dict[int, RankState]) -> bool:
    if state.activity is not Activity.WAITS or state.wait is None:
        return False
    peers = [initial_ranks[rank] for rank in state.wait.needs if rank != state.rank and rank in initial_ranks]
    if any(_has_collective_mismatch(state, peer) for peer in peers):
        return True
    return state.wait.is_blocking and not all(state.wait.may_have_started(peer.begun) for peer in peers)


def _has_collective_mismatch(state: RankState, peer: RankState) -> bool:
    """Return whether two ranks called different collectives at the same sequence number of a process group."""
    if state.wait is None or peer.wait is None or state.wait.operation in P2P_OPERATIONS:
        return False
    return state.wait.numbers == peer.wait.numbers and state.wait.operation != peer.wait.operation


def likely_cause(states: Sequence[RankState]) -> str:
    """Describe the most likely bug behind a deadlock with these rank states."""
    operations = {state.rank: state.wait.operation for state in states if state.wait and state.wait.numbers}
    reducing_ranks = [rank for rank, operation in operations.items() if operation == GRADIENT_ALL_REDUCE]
    other_states = [state for state in states if state.rank in operations and state.rank not in reducing_ranks]
    if exited := [state.rank for state in states if state.activity is Activity.ENDED]:
        return (
            f"the script has ended early on {describe_ranks(exited)};"
            f" {_BATCH_COUNT_HINT if reducing_ranks else _CALL_ORDER_HINT}"
        )
    if all(operation in P2P_OPERATIONS for operation in operations.values()):
        return "each rank waits for the other one first; let one send first and the other receive, or use isend"
    if not (reducing_ranks and other_states):
        return f"an operation is called on some ranks only; {_CALL_ORDER_HINT}"
    ranks, ops = (
        describe_ranks([state.rank for state in other_states]),
        {operations[state.rank] for state in other_states},
    )
    if min(state.epochs for state in other_states) > max(
        state.epochs for state in states if state.rank in reducing_ranks
    ):
        return f"the epoch has had fewer steps on {ranks}; {_BATCH_COUNT_HINT}"
    return (
        f"{' or '.join(sorted(ops))} is called on {ranks} only, or the loop has had fewer steps there;"
        f" {_CALL_ORDER_HINT}"
    )
