"""Formats rank states for hang reports. Ranks with the same activity and source location share a line."""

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
    sorted_ranks = sorted(ranks)
    rank_ranges = [
        [rank for _, rank in span]
        for _, span in itertools.groupby(enumerate(sorted_ranks), lambda pair: pair[1] - pair[0])
    ]
    ranges_text = ", ".join(str(span[0]) if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in rank_ranges)
    return f"rank {ranges_text}" if len(sorted_ranks) == 1 else f"ranks {ranges_text}"


def describe_locations(states: Sequence[RankState], most: int = _MAX_LINES) -> list[str]:
    """Describe where each rank is, one line per source location. Ranks beyond `most` locations are only counted."""
    groups: dict[object, list[RankState]] = defaultdict(list)
    for state in states:
        groups[state.activity, state.place, state.loader, state.wait and state.wait.operation].append(state)
    sorted_groups = sorted(groups.values(), key=_sort_key)
    if len(sorted_groups) <= most:
        return [_describe_group(group) for group in sorted_groups]
    shown_groups = [*sorted_groups[: most - 1], sorted_groups[-1]]
    num_omitted = sum(map(len, sorted_groups)) - sum(map(len, shown_groups))
    return [
        *map(_describe_group, shown_groups),
        f"{num_omitted} more rank{'s are' if num_omitted > 1 else ' is'} at other lines",
    ]


def _sort_key(group: Sequence[RankState]) -> tuple[bool, bool, int, int]:
    """Sort key that puts the likely cause of a hang first: small groups of ranks that are neither waiting nor busy."""
    first_state = group[0]
    return (
        first_state.activity is Activity.WAITS,
        first_state.activity in (Activity.WORKS, Activity.COMPILES),
        len(group),
        first_state.rank,
    )


def _describe_group(group: Sequence[RankState]) -> str:
    first = group[0]
    phrases = [describe_ranks(state.rank for state in group)]
    if first.activity is not Activity.WAITS:
        hosts = sorted({state.host for state in group} - {""})
        if 0 < len(hosts) <= _MAX_LISTED_HOSTS:
            phrases.append(f"on {', '.join(hosts)}")
        if len(group) == 1 and first.pid and first.activity not in (Activity.STARTS, Activity.WORKS, Activity.SILENT):
            phrases.append(f"(process {first.pid})")
    phrases.append(_ACTIVITY_PHRASES[first.activity][len(group) > 1])
    if first.activity is Activity.WAITS and first.wait is not None:
        phrases.append(f"in {first.wait.operation}" if first.wait.operation else "for other ranks")
    if first.loader is not None:
        phrases.append(f"from a DataLoader worker, which is at {first.loader}")
    elif first.place is not None and first.activity is not Activity.STOPPED:
        phrases.append(f"at {first.place}")
    return " ".join(phrases)


def describe_findings(findings: Iterable[Finding]) -> dict[str, str]:
    """Return one warning per problem (e.g. NaN weights), naming the step and ranks where it first appeared."""
    findings_by_kind: dict[str, list[Finding]] = defaultdict(list)
    for finding in findings:
        findings_by_kind[finding.kind].append(finding)
    messages = {}
    for kind, occurrences in findings_by_kind.items():
        earliest = min(occurrences, key=lambda occurrence: (occurrence.step, occurrence.rank))
        ranks = describe_ranks({occurrence.rank for occurrence in occurrences if occurrence.step == earliest.step})
        messages[kind] = f"gosgd: warning: {earliest.text.replace('{ranks}', ranks)}"
    return messages
