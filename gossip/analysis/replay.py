"""Replays the recorded updates and exchanges of all workers in a causally consistent order.

Each worker's events are already ordered. Three constraints order events across workers: a message is pushed before it
is merged, all workers run a collective together, and parameter-server updates follow their sequence numbers. Every
order that satisfies these constraints gives the same weights.
"""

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

from gosgd.gossip.communication_matrices import Average, Copy, Elastic, Merge, Mix, MixingOp, PushAccumulator, Row
from gosgd.gossip.runtime.trace import check_versions
from gosgd.utils import format_versions
from gosgd.utils.errors import UserError

Array = NDArray[Any]
WeightsByRow = dict[Row, Array]
CENTER = "center"
TraceEvent = dict[str, Any]
LocalStepCallback = Callable[[str, int, float], None]
"""Callback that takes one optimizer step, given the worker name, zero-based scheduler step and learning-rate factor."""


@dataclass
class Trace:
    """Recorded events of one worker process.

    Attributes:
        name: the worker's rank and restart count, such as "3.0".
        next: index of the next event to replay.
        shards_updated: number of parameter-server shards to which the next event has already been applied.
    """

    name: str
    about: TraceEvent  # the header event, with metadata of the job
    events: list[TraceEvent]
    next: int = 0
    shards_updated: int = 0

    @property
    def event(self) -> TraceEvent | None:
        return self.events[self.next] if self.next < len(self.events) else None


def read_traces(folder: Path) -> list[Trace]:
    """Read the traces of all workers. Raises `UserError` if they are missing, corrupt or in a newer format."""
    check_versions(folder)
    traces = []
    for path in folder.glob("*.jsonl"):
        try:
            traces.append(_read_trace(path))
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


def _read_trace(path: Path) -> Trace:
    events = list(_read_events(path))
    if not events or events[0].get("do") != "begin":
        raise UserError(f"{path}: got a file without a start record, expected the trace of a worker")
    header = events[0]
    numel, dtype = header["dimension"], np.dtype(header["dtype"])
    if dtype.kind != "f":  # an object dtype would make NumPy treat the file's bytes as pointers
        raise UserError(f"{path}: got vectors of {dtype}, expected floating-point numbers")
    vec_path = path.with_suffix(".vectors")
    vector_events = [event for event in events if event.get("vector")]
    if vec_path.stat().st_size < len(vector_events) * numel * dtype.itemsize:
        raise UserError(
            f"{vec_path}: the file is truncated: it has fewer vectors than the trace refers to; copy or record it again"
        )
    if vector_events:  # memory-map the vectors, because they may not fit in RAM
        stored_vectors = np.memmap(vec_path, dtype, "r", shape=(len(vector_events), numel))
        for event, vector in zip(vector_events, stored_vectors, strict=True):
            event["vector"] = vector
    if header.get(format_versions.KEY, 1) == 1:
        _upgrade_version_1(events, numel)
    return Trace(f"{header['member'][0]}.{header['member'][1]}", header, events[1:])


def _upgrade_version_1(events: list[TraceEvent], numel: int) -> None:
    """Fill in the fields that trace format version 1 lacks. Fields that are already present are kept."""
    for event in events:
        if event["do"] == "update":
            event.setdefault("job_step", event["step"] - 1)  # in version 1 the scheduler used the local step
        elif event["do"] in ("push", "merge"):
            event.setdefault("part", [0, numel])  # in version 1 every message contained all weights


def _read_events(path: Path) -> Iterator[TraceEvent]:
    for line in path.read_bytes().splitlines(keepends=True):
        if not line.endswith(b"\n"):
            return  # the worker was killed while it wrote this line
        yield json.loads(line)


@dataclass(frozen=True)
class ReplayDeviation:
    """Difference between the replayed and the recorded final weights of a worker."""

    member: str  # name of the worker
    largest: float  # maximum absolute error
    relative: float  # maximum absolute error divided by the largest absolute recorded weight


class Replay:
    """Replays the traces of one job.

    Args:
        state: flat weights by worker name, updated in place. By default, new float64 arrays are allocated.
        local: callback that reruns an optimizer step. Required if the traces do not store the weight updates.

    Attributes:
        moves: number of replayed events of each type.
        deviations: difference between the replayed and the recorded final weights of each worker that finished.
    """

    def __init__(
        self, traces: list[Trace], state: WeightsByRow | None = None, local: LocalStepCallback | None = None
    ) -> None:
        self._traces = {trace.name: trace for trace in traces}
        self._run_local_step = local
        self.state: WeightsByRow = {} if state is None else state
        self._dtype = next((vector.dtype for vector in self.state.values()), np.dtype(np.float64))
        self.moves: Counter[str] = Counter()
        self.deviations: list[ReplayDeviation] = []
        self._collective_count = 0
        self._server_update_counts: Counter[int] = Counter()  # number of updates applied to each parameter-server shard
        self._has_accumulators = any(event["do"] == "flush" for trace in traces for event in trace.events)
        self._mixes_before_update = any("order" in event for trace in traces for event in trace.events)
        self._pre_step_weights: dict[str, Array] = {}
        # Keep each message until its last merge. If the receiver died without acknowledging, the sender merged it too.
        merges = (event for trace in traces for event in trace.events if event["do"] == "merge")
        self._pending_merges = Counter(event["message"] for event in merges)

    def run(self) -> None:
        """Replay all events. Raises `UserError` if the traces do not come from one complete job."""
        while pending_traces := [trace for trace in self._traces.values() if trace.event is not None]:
            updates_before = self._server_update_counts.total()
            made_progress = (
                sum([self._replay_until_blocked(trace) for trace in pending_traces])
                or self._server_update_counts.total() > updates_before
            )
            if not made_progress and not self._replay_collective(pending_traces):
                raise UserError(self._describe_inconsistency(pending_traces))

    def merge(self, weights: Array, received: Array, weight: float) -> None:
        weights += weight * (received - weights)

    def _describe_inconsistency(self, pending_traces: list[Trace]) -> str:
        server_events = [event for trace in pending_traces for event in trace.events[trace.next :] if "at" in event]
        for index, shards in enumerate(zip(*map(_server_shards, server_events), strict=True)):
            next_seq = self._server_update_counts[index] + 1
            if all(seq != next_seq for seq, _ in shards) and any(seq > next_seq for seq, _ in shards):
                cause = "its worker was killed before it recorded the update"
                hint = "expected a run in which no worker was killed during an update"
                return f"got no record of update {next_seq} of the central variable: {cause}; {hint}"
        wait_summary = "; ".join(
            f"worker {trace.name} waits to {_describe_event(trace.event)}" for trace in pending_traces
        )
        return f"got inconsistent traces: {wait_summary}; expected those of one complete job"

    def _replay_until_blocked(self, trace: Trace) -> int:
        """Replay a worker's events until it has to wait for another worker, and return how many were replayed."""
        num_replayed = 0
        while (event := trace.event) is not None and self._replay_event(trace, event):
            trace.next += 1
            self.moves[event["do"]] += 1
            num_replayed += 1
        return num_replayed

    def _replay_event(self, trace: Trace, event: TraceEvent) -> bool:
        """Replay an event unless it depends on another worker; returns whether it was replayed."""
        row, event_type = trace.name, event["do"]
        if "turn" in event:
            return False
        if "at" in event:
            return self._replay_server_event(trace, event)
        if event_type == "place":
            self._load_weights(row, event["vector"])
        elif event_type == "center":
            self._set_row(CENTER, event["vector"])
        elif event_type == "update":
            self._replay_local_update(row, event)
        elif event_type == "push":
            if self._pending_merges[event["message"]]:
                self._set_row(event["message"], self.state[row][slice(*event["part"])])
        elif event_type == "merge":
            if event["message"] not in self.state:
                return False
            self.merge(self.state[row][slice(*event["part"])], self.state[event["message"]], event["weight"])
            self._pending_merges[event["message"]] -= 1
            if not self._pending_merges[event["message"]]:
                del self.state[event["message"]]
        elif event_type == "blend":
            peer_traces = [self._traces[name] for name in event["terms"] if name != row]
            if any(peer_trace.event is not None for peer_trace in peer_traces):
                return False
            terms = [coefficient * self.state[name] for name, coefficient in event["terms"].items()]
            self._set_row(row, sum(terms[1:], terms[0]))
        elif event_type == "end":
            self._end(row, event["vector"])
        else:
            raise UserError(
                f"unknown event {event_type!r} in the trace of worker {row}; replay it with the gosgd version that"
                " recorded it"
            )
        return True

    def _load_weights(self, row: str, vector: Array) -> None:
        self._set_row(row, vector)
        if self._has_accumulators:
            self._set_row(_accumulator_key(row), np.zeros_like(vector))
        if CENTER not in self.state:
            self._set_row(CENTER, vector)

    def _set_row(self, row: str, vector: Array) -> None:
        if row in self.state:
            self.state[row][...] = vector
        else:
            self.state[row] = np.array(vector, self._dtype)

    def _replay_local_update(self, row: str, event: TraceEvent) -> None:
        old_weights, update = self.state[row].copy(), event.get("vector")
        if self._mixes_before_update:
            self._pre_step_weights[row] = old_weights
        if isinstance(update, np.ndarray):
            self.state[row] += update
        elif self._run_local_step is not None:
            self._run_local_step(
                row, event["job_step"], event.get("lr_factor", 1.0)
            )  # traces older than format version 3 have no `lr_factor`
            update = self.state[row] - old_weights
        else:
            raise UserError(
                "the trace has only events, without local updates; record the run with exchange.trace: updates"
            )
        if self._has_accumulators:
            self.state[_accumulator_key(row)] += update

    def _replay_server_event(self, trace: Trace, event: TraceEvent) -> bool:
        """Apply a parameter-server update to the shards that have all earlier updates. Return whether it is done."""
        shards = _server_shards(event)
        for index, (sequence_number, shard_slice) in enumerate(shards):
            if sequence_number == self._server_update_counts[index] + 1:
                for weight_slice, op in _server_ops(trace.name, event, shard_slice):
                    self._move([trace.name], event, op, weight_slice)
                self._server_update_counts[index] = sequence_number
                trace.shards_updated += 1
        if trace.shards_updated < len(shards):
            return False
        trace.shards_updated = 0
        return True

    def _replay_collective(self, pending_traces: list[Trace]) -> bool:
        """Replay a collective operation if it is the next event of every worker."""
        events = [trace.event for trace in pending_traces if trace.event is not None]
        collective_numbers = {event.get("turn") for event in events}
        workers = pending_traces[0].about["workers"]
        if len(pending_traces) < workers or collective_numbers != {self._collective_count + 1}:
            return False
        rows = [trace.name for trace in pending_traces]
        self._move(rows, events[0], _collective_op(rows, events[0]))
        self._collective_count += 1
        self.moves[events[0]["do"]] += 1
        for trace in pending_traces:
            trace.next += 1
        return True

    def _move(self, rows: Sequence[str], event: TraceEvent, op: MixingOp, weight_slice: slice | None = None) -> None:
        """Mix a slice of the weights. If mixing preceded the optimizer step, undo that step, mix, and redo it."""
        weight_slice = slice(None) if weight_slice is None else weight_slice
        state = {row: vector[weight_slice] for row, vector in self.state.items()}
        updates = {}
        if event.get("order") == "before":
            updates = {row: state[row] - self._pre_step_weights[row][weight_slice] for row in rows}
            for row in rows:
                state[row][...] = self._pre_step_weights[row][weight_slice]
        op.apply(state)
        for row, update in updates.items():
            state[row] += update

    def _end(self, row: str, vector: Array) -> None:
        final_weights = vector.astype(np.float64)
        max_error = float(np.abs(self.state[row] - final_weights).max())
        self.deviations.append(
            ReplayDeviation(row, max_error, max_error / max(float(np.abs(final_weights).max()), 1e-300))
        )


def _server_shards(event: TraceEvent) -> list[tuple[int, slice]]:
    """Return the event's sequence number and weight slice for each parameter-server shard.

    Only version 1 traces have several shards (`exchange.server: sharded`), each with its own update order.
    """
    if "cuts" not in event:
        return [(event["at"], slice(0, sys.maxsize))]
    return [(seq, slice(*bounds)) for seq, bounds in zip(event["at"], pairwise(event["cuts"]), strict=True)]


def _server_ops(row: str, event: TraceEvent, weight_slice: slice) -> list[tuple[slice, MixingOp]]:
    """Return the mixing operations that replay a parameter-server event, each with the weight slice it affects.

    A Downpour push needs two: it adds updates to the parameters, but averages the module buffers.
    """
    if event["do"] == "elastic":
        return [(weight_slice, Elastic([row], CENTER, event["alpha"]))]
    if event["do"] == "fetch":
        return [(weight_slice, Copy(row, CENTER))]
    assert event["do"] == "flush"
    first_buffer_index = min(max(event["parameters"], weight_slice.start), weight_slice.stop)
    param_slice, buffer_slice = (
        slice(weight_slice.start, first_buffer_index),
        slice(first_buffer_index, weight_slice.stop),
    )
    server_lr = event.get("server_lr", 1.0)  # before format version 4, the server summed the updates
    return [
        (param_slice, PushAccumulator(CENTER, _accumulator_key(row), server_lr)),
        (buffer_slice, Merge(CENTER, row, event["share"])),
    ]


def _collective_op(rows: list[str], event: TraceEvent) -> MixingOp:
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


def _accumulator_key(row: str) -> str:
    return f"accumulator of {row}"


def _describe_event(event: TraceEvent | None) -> str:
    assert event is not None
    return f"{event['do']} {event.get('message', '')}".rstrip()
