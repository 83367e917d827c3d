"""Replays the recorded moves of all workers in an order that is consistent with their traces.

The events of one worker are in order. Three rules order those of different workers: a message is pushed before it is
merged, all workers make a collective move together, and the moves of the central variable are numbered. Every order
that satisfies these rules leads to the same weights.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.communication_matrices import Average, Copy, Elastic, Flush, Merge, Mix, MixingOp, Row
from gosgd.gossip.runtime.trace import check_versions
from gosgd.utils import format_versions
from gosgd.utils.errors import UserError

Array = NDArray[Any]
State = dict[Row, Array]
CENTER = "center"
Event = dict[str, Any]
LocalStep = Callable[[str, int, float], None]
"""Makes a local step. It gets the name of the worker in the trace, the step of the learning-rate schedule from 0, and
the factor on the learning rate."""


@dataclass
class Trace:
    """Recorded events of one worker process.

    Attributes:
        name: rank.generation of the worker process.
        about: the first event, which describes the job.
        events: the other events; a vector is an array [D].
        next: index of the next event to replay.
        parts_moved: number of parts of the central variable that the next event has moved already.
    """

    name: str
    about: Event
    events: list[Event]
    next: int = 0
    parts_moved: int = 0

    @property
    def event(self) -> Event | None:
        """The next event to replay."""
        return self.events[self.next] if self.next < len(self.events) else None


def read(folder: Path) -> list[Trace]:
    """The traces of all worker processes of a job.

    Raises:
        UserError: there are no traces, or they are damaged or of a newer format.
    """
    check_versions(folder)
    traces = []
    for path in folder.glob("*.jsonl"):
        try:
            traces.append(_read(path))
        except UserError:
            raise
        except (ValueError, LookupError, TypeError, AttributeError, FileNotFoundError) as error:
            raise UserError(f"{path}: is damaged ({error})") from error
    if not traces:
        raise UserError(
            f"got the directory {folder} without traces, expected a run with exchange.trace=events or"
            " exchange.trace=updates"
        )
    return sorted(traces, key=lambda trace: list(trace.about["member"]))


def _read(path: Path) -> Trace:
    events = list(_lines(path))
    if not events or events[0].get("do") != "begin":
        raise UserError(f"{path}: got a file without a start record, expected the trace of a worker")
    about = events[0]
    dimension, dtype = about["dimension"], np.dtype(about["dtype"])
    if dtype.kind != "f":  # numpy would use the bytes of an object array as addresses
        raise UserError(f"{path}: got vectors of {dtype}, expected floating-point numbers")
    vectors = path.with_suffix(".vectors")
    named = [event for event in events if event.get("vector")]
    if vectors.stat().st_size < len(named) * dimension * dtype.itemsize:
        raise UserError(
            f"{vectors}: the file is truncated: it has fewer vectors than the trace refers to; copy or record it again"
        )
    if named:  # mapped, not read: they may be larger than memory
        stored = np.memmap(vectors, dtype, "r", shape=(len(named), dimension))
        for event, vector in zip(named, stored, strict=True):
            event["vector"] = vector
    if about.get(format_versions.KEY, 1) == 1:
        _complete_version_1(events, dimension)
    return Trace(f"{about['member'][0]}.{about['member'][1]}", about, events[1:])


def _complete_version_1(events: list[Event], dimension: int) -> None:
    """Add the fields that version 1 lacks. A trace without a number may be of version 2, and then has them."""
    for event in events:
        if event["do"] == "update":
            event.setdefault("job_step", event["step"] - 1)  # the learning rate followed the worker's own steps
        elif event["do"] in ("push", "merge"):
            event.setdefault("part", [0, dimension])  # a message held all weights


def _lines(path: Path) -> Iterator[Event]:
    for line in path.read_bytes().splitlines(keepends=True):
        if not line.endswith(b"\n"):
            return  # the worker was killed while it wrote this line
        yield json.loads(line)


@dataclass(frozen=True)
class Deviation:
    """Difference between the replayed and the recorded final weights of a worker.

    Attributes:
        member: name of the worker.
        largest: max_i |replayed_i - real_i|.
        relative: `largest` / max_i |real_i|.
    """

    member: str
    largest: float
    relative: float


class Replay:
    """Replays the traces of one job.

    Args:
        traces: of all worker processes.
        state: weights [D] of the workers by name, changed in place; by default new arrays of float64.
        local: makes the local steps; required for `trace: events`, which does not store them.

    Attributes:
        moves: number of moves of each kind.
        deviations: of the workers that finished.
    """

    def __init__(self, traces: list[Trace], state: State | None = None, local: LocalStep | None = None) -> None:
        self._traces = {trace.name: trace for trace in traces}
        self._local = local
        self.state: State = {} if state is None else state
        self._dtype = next((vector.dtype for vector in self.state.values()), np.dtype(np.float64))
        self.moves: Counter[str] = Counter()
        self.deviations: list[Deviation] = []
        self._turn = 0
        self._central: Counter[int] = Counter()  # the moves made with each part of the central variable
        self._accumulates = any(event["do"] == "flush" for trace in traces for event in trace.events)
        self._moves_before_updates = any("order" in event for trace in traces for event in trace.events)
        self._before: dict[str, Array] = {}
        # A message has two readers if the receiver died between merge and receipt, so that the sender reclaimed it.
        merges = (event for trace in traces for event in trace.events if event["do"] == "merge")
        self._readers = Counter(event["message"] for event in merges)

    def run(self) -> None:
        """Make every recorded move.

        Raises:
            UserError: the traces do not belong to one complete job.
        """
        while waiting := [trace for trace in self._traces.values() if trace.event is not None]:
            central_moves = self._central.total()
            replayed = sum([self._advance(trace) for trace in waiting]) or self._central.total() > central_moves
            if not replayed and not self._collective_move(waiting):
                raise UserError(self._contradiction(waiting))

    def merge(self, weights: Array, received: Array, weight: float) -> None:
        """Merge a received message into weights, in place."""
        weights += weight * (received - weights)

    def _contradiction(self, waiting: list[Trace]) -> str:
        moves = [event for trace in waiting for event in trace.events[trace.next :] if "at" in event]
        for index, parts in enumerate(zip(*map(_central_parts, moves), strict=True)):
            missing = self._central[index] + 1
            if all(number != missing for number, _ in parts) and any(number > missing for number, _ in parts):
                killed = "its worker was killed before it recorded the update"
                expected = "expected a run in which no worker was killed during a update"
                return f"got no record of update {missing} of the central variable: {killed}; {expected}"
        waits = "; ".join(f"worker {trace.name} waits to {_describe(trace.event)}" for trace in waiting)
        return f"got inconsistent traces: {waits}; expected those of one complete job"

    def _advance(self, trace: Trace) -> int:
        """Replay events of a worker until one depends on another worker; returns their number."""
        count = 0
        while (event := trace.event) is not None and self._replay_event(trace, event):
            trace.next += 1
            self.moves[event["do"]] += 1
            count += 1
        return count

    def _replay_event(self, trace: Trace, event: Event) -> bool:
        """Replay an event unless it depends on another worker; returns whether it was replayed."""
        row, do = trace.name, event["do"]
        if "turn" in event:
            return False
        if "at" in event:
            return self._central_move(trace, event)
        if do == "place":
            self._place(row, event["vector"])
        elif do == "center":
            self._set(CENTER, event["vector"])
        elif do == "update":
            self._update(row, event)
        elif do == "push":
            if self._readers[event["message"]]:
                self._set(event["message"], self.state[row][slice(*event["part"])])
        elif do == "merge":
            if event["message"] not in self.state:
                return False
            self.merge(self.state[row][slice(*event["part"])], self.state[event["message"]], event["weight"])
            self._readers[event["message"]] -= 1
            if not self._readers[event["message"]]:
                del self.state[event["message"]]
        elif do == "blend":
            others = [self._traces[name] for name in event["terms"] if name != row]
            if any(other.event is not None for other in others):
                return False
            self._set(row, sum(share * self.state[name] for name, share in event["terms"].items()))
        elif do == "end":
            self._end(row, event["vector"])
        else:
            raise UserError(
                f"unknown event {do!r} in the trace of worker {row}; replay it with the gosgd version that recorded it"
            )
        return True

    def _place(self, row: str, vector: Array) -> None:
        self._set(row, vector)
        if self._accumulates:
            self._set(_accumulator(row), np.zeros_like(vector))
        if CENTER not in self.state:
            self._set(CENTER, vector)

    def _set(self, row: str, vector: Array) -> None:
        if row in self.state:
            self.state[row][...] = vector
        else:
            self.state[row] = np.array(vector, self._dtype)

    def _update(self, row: str, event: Event) -> None:
        before, update = self.state[row].copy(), event.get("vector")
        if self._moves_before_updates:
            self._before[row] = before
        if isinstance(update, np.ndarray):
            self.state[row] += update
        elif self._local is not None:
            self._local(row, event["job_step"], event.get("lr_factor", 1.0))  # traces have it from version 3 on
            update = self.state[row] - before
        else:
            raise UserError(
                "the trace has only events, without local updates; record the run with exchange.trace: updates"
            )
        if self._accumulates:
            self.state[_accumulator(row)] += update

    def _central_move(self, trace: Trace, event: Event) -> bool:
        """Move each part of the central variable for which this is the next move; returns whether all are moved."""
        parts = _central_parts(event)
        for index, (number, coordinates) in enumerate(parts):
            if number == self._central[index] + 1:
                for part, move in _central_moves(trace.name, event, coordinates):
                    self._move([trace.name], event, move, part)
                self._central[index] = number
                trace.parts_moved += 1
        if trace.parts_moved < len(parts):
            return False
        trace.parts_moved = 0
        return True

    def _collective_move(self, waiting: list[Trace]) -> bool:
        """Make a collective move if it is the next event of every worker."""
        events = [trace.event for trace in waiting if trace.event is not None]
        turns = {event.get("turn") for event in events}
        workers = waiting[0].about["workers"]
        if len(waiting) < workers or turns != {self._turn + 1}:
            return False
        rows = [trace.name for trace in waiting]
        self._move(rows, events[0], _common_move(rows, events[0]))
        self._turn += 1
        self.moves[events[0]["do"]] += 1
        for trace in waiting:
            trace.next += 1
        return True

    def _move(self, rows: Sequence[str], event: Event, move: MixingOp, part: slice | None = None) -> None:
        """Move some coordinates: K (W - eta V), or K W - eta V if the move uses the weights before the local step."""
        part = slice(None) if part is None else part
        state = {row: vector[part] for row, vector in self.state.items()}
        updates = {}
        if event.get("order") == "before":
            updates = {row: state[row] - self._before[row][part] for row in rows}
            for row in rows:
                state[row][...] = self._before[row][part]
        move.apply(state)
        for row, update in updates.items():
            state[row] += update

    def _end(self, row: str, vector: Array) -> None:
        real = vector.astype(np.float64)
        largest = float(np.abs(self.state[row] - real).max())
        self.deviations.append(Deviation(row, largest, largest / max(float(np.abs(real).max()), 1e-300)))


def _central_parts(event: Event) -> list[tuple[int, slice]]:
    """Number of a move and its coordinates, for each part of the central variable.

    Only version 1 has several parts: each server of `exchange.server: sharded` made the moves in its own order.
    """
    if "cuts" not in event:
        return [(event["at"], slice(0, sys.maxsize))]
    return [(number, slice(*ends)) for number, ends in zip(event["at"], pairwise(event["cuts"]), strict=True)]


def _central_moves(row: str, event: Event, part: slice) -> list[tuple[slice, MixingOp]]:
    """Moves of a part with their coordinates: a flush adds up parameters, but averages the buffers behind them."""
    if event["do"] == "elastic":
        return [(part, Elastic([row], CENTER, event["alpha"]))]
    if event["do"] == "fetch":
        return [(part, Copy(row, CENTER))]
    assert event["do"] == "flush"
    border = min(max(event["parameters"], part.start), part.stop)
    added, averaged = slice(part.start, border), slice(border, part.stop)
    return [(added, Flush(CENTER, _accumulator(row))), (averaged, Merge(CENTER, row, event["share"]))]


def _common_move(rows: list[str], event: Event) -> MixingOp:
    if event["do"] == "average":
        return Average(rows)
    if event["do"] == "elastic":
        return Elastic(rows, CENTER, event["alpha"])
    if event["do"] == "mix":
        return Mix([CENTER, *rows], np.array(event["matrix"]))
    raise UserError(
        f"the trace has an unknown collective operation {event['do']!r}; replay it with the gosgd version that"
        " recorded it"
    )


def _accumulator(row: str) -> str:
    return f"accumulator of {row}"


def _describe(event: Event | None) -> str:
    assert event is not None
    return f"{event['do']} {event.get('message', '')}".rstrip()
