"""Lines that tell the user where the ranks are. Ranks that do the same at the same place share a line."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Sequence

from gosgd.launch.diagnosis.findings import Finding
from gosgd.launch.diagnosis.rank_state import Activity, RankState

_MOST_LINES = 8
_MOST_HOSTS = 3
_VERBS = {
    Activity.STARTS: ("is starting", "are starting"),
    Activity.WORKS: ("is working", "are working"),
    Activity.COMPILES: ("is compiling", "are compiling"),
    Activity.STANDS: ("stands still", "stand still"),
    Activity.WAITS: ("waits", "wait"),
    Activity.WAITS_FOR_LOADER: ("waits for a batch", "wait for a batch"),
    Activity.WAITS_FOR_GPU: ("waits for its GPU", "wait for their GPUs"),
    Activity.HOLDS_LOCK: ("is in native code that holds the GIL", "are in native code that holds the GIL"),
    Activity.STOPPED: ("is stopped by a signal or a debugger", "are stopped by a signal or a debugger"),
    Activity.SILENT: ("does not answer", "do not answer"),
    Activity.ENDED: ("has reached the end of the script", "have reached the end of the script"),
}


def describe_ranks(ranks: Iterable[int]) -> str:
    """Return a text such as `ranks 0-2, 5`."""
    ordered = sorted(ranks)
    runs = [[rank for _, rank in run] for _, run in itertools.groupby(enumerate(ordered), lambda one: one[1] - one[0])]
    numbers = ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)
    return f"rank {numbers}" if len(ordered) == 1 else f"ranks {numbers}"


def describe_places(states: Sequence[RankState], most: int = _MOST_LINES) -> list[str]:
    """Return at most `most` lines about places, those of ranks that do not wait first, and one about the rest."""
    groups: dict[object, list[RankState]] = defaultdict(list)
    for state in states:
        groups[state.activity, state.place, state.loader, state.wait and state.wait.operation].append(state)
    ordered = sorted(groups.values(), key=_order)
    if len(ordered) <= most:
        return [_describe(group) for group in ordered]
    shown = [*ordered[: most - 1], ordered[-1]]
    rest = sum(map(len, ordered)) - sum(map(len, shown))
    return [*map(_describe, shown), f"{rest} more rank{'s are' if rest > 1 else ' is'} at other lines"]


def _order(group: Sequence[RankState]) -> tuple[bool, bool, int, int]:
    """The few ranks that differ from the others are the likely cause."""
    first = group[0]
    return (
        first.activity is Activity.WAITS,
        first.activity in (Activity.WORKS, Activity.COMPILES),
        len(group),
        first.rank,
    )


def _describe(group: Sequence[RankState]) -> str:
    first = group[0]
    words = [describe_ranks(state.rank for state in group)]
    if first.activity is not Activity.WAITS:
        hosts = sorted({state.host for state in group} - {""})
        if 0 < len(hosts) <= _MOST_HOSTS:
            words.append(f"on {', '.join(hosts)}")
        if len(group) == 1 and first.pid and first.activity not in (Activity.STARTS, Activity.WORKS, Activity.SILENT):
            words.append(f"(process {first.pid})")
    words.append(_VERBS[first.activity][len(group) > 1])
    if first.activity is Activity.WAITS and first.wait is not None:
        words.append(f"in {first.wait.operation}" if first.wait.operation else "for other ranks")
    if first.loader is not None:
        words.append(f"from a DataLoader worker, which is at {first.loader}")
    elif first.place is not None and first.activity is not Activity.STOPPED:
        words.append(f"at {first.place}")
    return " ".join(words)


def describe_findings(findings: Iterable[Finding]) -> dict[str, str]:
    """Return a warning for each kind of damage, about its first step. Later steps only show its consequences."""
    kinds: dict[str, list[Finding]] = defaultdict(list)
    for finding in findings:
        kinds[finding.kind].append(finding)
    lines = {}
    for kind, found in kinds.items():
        first = min(found, key=lambda one: (one.step, one.rank))
        ranks = describe_ranks({one.rank for one in found if one.step == first.step})
        lines[kind] = f"gosgd: warning: {first.text.replace('{ranks}', ranks)}"
    return lines
