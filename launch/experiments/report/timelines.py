"""Reads the workers' `timeline.json` files onto one time axis, and exports them as a Chrome trace for Perfetto."""

import itertools
import json
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path
from typing import Any

from gosgd.launch.errors import print_message
from gosgd.trainers.data.summary_line import name_list
from gosgd.trainers.run_files.run_directory import RunDirectory, read_json_object
from gosgd.trainers.run_files.time_breakdown import ACTIVITIES
from gosgd.utils.errors import UserError

_SPAN_KEYS = (*ACTIVITIES, "send")
_Event = dict[str, Any]


def _read_aligned(directory: RunDirectory) -> dict[int, dict[str, Any]]:
    found = {
        int(path.parent.name): read_json_object(path) for path in directory.path.glob("workers/[0-9]*/timeline.json")
    }
    files = {rank: found[rank] for rank in sorted(found) if found[rank].get("compute")}
    if not files or not all("clock_offsets" in file for file in files.values()):  # simulated workers share their clock
        return files
    common_clocks = set.intersection(*(set(file["clock_offsets"]) for file in files.values()))
    clock = min(common_clocks - {"unix"}, default="unix")
    origin = min(
        file[key][0][0] + file["clock_offsets"][clock] for file in files.values() for key in _SPAN_KEYS if file.get(key)
    )
    for file in files.values():
        shift = file["clock_offsets"][clock] - origin
        for key in file.keys() & _SPAN_KEYS:
            file[key] = [[start + shift, end + shift] for start, end in file[key]]
    return files


def read_timelines(directory: RunDirectory) -> dict[int, dict[str, list[list[float]]]]:
    """Return, by rank, the [start, end] seconds of each activity and of `send`."""
    files = _read_aligned(directory)
    return {rank: {key: file[key] for key in _SPAN_KEYS if key in file} for rank, file in files.items()}


def describe_missing(directory: RunDirectory) -> str | None:
    """Say whose timelines are missing, unless that is true for none or all."""
    present = _read_aligned(directory)
    hosts = directory.stored_summary().get("worker_hosts", {})
    expected = {*range(directory.read_environment().get("workers", 0)), *map(int, hosts)}
    missing = [str(rank) for rank in sorted(expected - present.keys())]
    if not present or not missing:
        return None
    names = sorted({hosts[rank] for rank in missing if rank in hosts})
    return (
        f"the timeline is missing for worker{'s' * (len(missing) > 1)} {name_list(missing)}; copy the workers/ folder"
        f" from {name_list(names) if names else 'any other hosts'} into the run directory"
    )


def write_trace(run_path: Path, path: Path) -> None:
    """Write one trace with a process for each worker, and an arrow for each message between two of them."""
    directory = RunDirectory(run_path)
    directory.read_config()  # rejects other folders and newer formats
    if not (files := _read_aligned(directory)):
        raise UserError(
            f"--timeline: got {run_path}, which has no workers/K/timeline.json; expected a run of gosgd train that has"
            " ended or taken 200 steps"
        )
    events = list(_trace_events(files))
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"traceEvents": events}) + "\n")
    except OSError as error:
        raise UserError(f"--timeline: got {path}, expected a writable file ({error.strerror})") from None
    if missing := describe_missing(directory):
        print_message(missing)
    print(f"wrote {path}; open it at ui.perfetto.dev")


def _slice(name: str, rank: int, start: float, end: float, least_us: int = 0, **args: Any) -> _Event:
    start_us, end_us = round(1e6 * start), round(1e6 * end)  # integers, so that adjacent slices do not overlap
    return {"ph": "X", "name": name, "pid": rank, "ts": start_us, "dur": max(least_us, end_us - start_us), "args": args}


def _trace_events(files: dict[int, dict[str, Any]]) -> Iterator[_Event]:
    sent: dict[int, list[_Event]] = {rank: [] for rank in files}
    received: dict[int, list[_Event]] = {rank: [] for rank in files}
    arrows = []
    for rank, file in files.items():
        details = file.get("messages") or itertools.repeat((None, None))  # unknown in the runs of earlier releases
        for (start, end), (peer, nbytes) in zip(file["send"], details, strict=False):
            # An arrow attaches to the slice that contains its time, so a slice must not be empty.
            sent[rank].append(_slice("send", rank, start, end, least_us=1, peer=peer, bytes=nbytes))
            if peer in files:
                received[peer].append(_slice("receive", peer, end, end, least_us=1, peer=rank, bytes=nbytes))
                arrows.append((sent[rank][-1], received[peer][-1]))
    # For Perfetto, a `tid` is unique in the whole trace, and one that equals a `pid` is that process's main thread.
    tids = itertools.count(max(files) + 1)
    for rank, file in files.items():
        name = f"worker {rank} on {file['host']}" if "host" in file else f"worker {rank}"
        yield {"ph": "M", "name": "process_name", "pid": rank, "args": {"name": name}}
        training = [_slice(activity, rank, *span) for activity in ACTIVITIES for span in file.get(activity, ())]
        for track_name, slices in (("training", training), ("received", received[rank]), ("sent", sent[rank])):
            yield from _place_on_tracks(track_name, slices, tids)
    for index, (source, target) in enumerate(arrows):
        arrow = {"name": "message", "cat": "message", "id": index}
        yield arrow | {"ph": "s"} | {key: source[key] for key in ("pid", "tid", "ts")}
        yield arrow | {"ph": "f", "bp": "e"} | {key: target[key] for key in ("pid", "tid", "ts")}


def _place_on_tracks(name: str, slices: list[_Event], tids: Iterator[int]) -> Iterator[_Event]:
    """Set the `tid` of each slice. Slices of one track must not overlap, so concurrent messages get their own."""
    track_ends: dict[int, int] = {}
    for event in sorted(slices, key=itemgetter("ts", "dur")):
        event["tid"] = next((tid for tid, end in track_ends.items() if end <= event["ts"]), None) or next(tids)
        if event["tid"] not in track_ends:
            yield {"ph": "M", "name": "thread_name", "pid": event["pid"], "tid": event["tid"], "args": {"name": name}}
        track_ends[event["tid"]] = event["ts"] + event["dur"]
        yield event
