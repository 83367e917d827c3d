"""Formats rank states for hang reports. Ranks with the same activity and source location share a line."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Sequence

from gosgd.launch.diagnosis.findings import Finding
from gosgd.launch.diagnosis.rank_state import Activity, RankState

_MAX_LINES = 8
_MAX_LISTED_HOSTS = 3
_ACTIVITY_PHRASES = {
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
    """Format ranks as ranges, such as `ranks 0-2, 5`."""
    ordered = sorted(ranks)
    runs = [
        [rank for _, rank in run] for _, run in itertools.groupby(enumerate(ordered), lambda pair: pair[1] - pair[0])
    ]
    numbers = ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)
    return f"rank {numbers}" if len(ordered) == 1 else f"ranks {numbers}"


def describe_locations(states: Sequence[RankState], most: int = _MAX_LINES) -> list[str]:
    """Describe up to `most` groups of ranks by source location, waiting ranks last, and count any omitted ranks."""
    groups: dict[object, list[RankState]] = defaultdict(list)
    for state in states:
        groups[state.activity, state.place, state.loader, state.wait and state.wait.operation].append(state)
    ordered = sorted(groups.values(), key=_sort_key)
    if len(ordered) <= most:
        return [_describe_group(group) for group in ordered]
    shown = [*ordered[: most - 1], ordered[-1]]
    num_omitted = sum(map(len, ordered)) - sum(map(len, shown))
    return [
        *map(_describe_group, shown),
        f"{num_omitted} more rank{'s are' if num_omitted > 1 else ' is'} at other lines",
    ]


def _sort_key(group: Sequence[RankState]) -> tuple[bool, bool, int, int]:
    """Sort key that puts the likely cause of a hang first: small groups of ranks that are neither waiting nor busy."""
    first = group[0]
    return (
        first.activity is Activity.WAITS,
        first.activity in (Activity.WORKS, Activity.COMPILES),
        len(group),
        first.rank,
    )


def _describe_group(group: Sequence[RankState]) -> str:
    first = group[0]
    parts = [describe_ranks(state.rank for state in group)]
    if first.activity is not Activity.WAITS:
        hosts = sorted({state.host for state in group} - {""})
        if 0 < len(hosts) <= _MAX_LISTED_HOSTS:
            parts.append(f"on {', '.join(hosts)}")
        if len(group) == 1 and first.pid and first.activity not in (Activity.STARTS, Activity.WORKS, Activity.SILENT):
            parts.append(f"(process {first.pid})")
    parts.append(_ACTIVITY_PHRASES[first.activity][len(group) > 1])
    if first.activity is Activity.WAITS and first.wait is not None:
        parts.append(f"in {first.wait.operation}" if first.wait.operation else "for other ranks")
    if first.loader is not None:
        parts.append(f"from a DataLoader worker, which is at {first.loader}")
    elif first.place is not None and first.activity is not Activity.STOPPED:
        parts.append(f"at {first.place}")
    return " ".join(parts)


def describe_findings(findings: Iterable[Finding]) -> dict[str, str]:
    """Return one warning per kind of finding, for its earliest step. Later occurrences are only consequences."""
    by_kind: dict[str, list[Finding]] = defaultdict(list)
    for finding in findings:
        by_kind[finding.kind].append(finding)
    lines = {}
    for kind, occurrences in by_kind.items():
        first = min(occurrences, key=lambda occurrence: (occurrence.step, occurrence.rank))
        ranks = describe_ranks({occurrence.rank for occurrence in occurrences if occurrence.step == first.step})
        lines[kind] = f"gosgd: warning: {first.text.replace('{ranks}', ranks)}"
    return lines
