"""Brings what a worker's `Recorder` measures into its metrics, its timeline file and the job's summary."""

import json
import logging
import socket
import time
from collections import Counter
from typing import Any

from gosgd.gossip.communication.recorder import SERVER, TIMELINE_STEPS
from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.run_files.run_directory import RunDirectory, read_json_object, read_lines
from gosgd.trainers.run_files.run_summary import RunSummary
from gosgd.trainers.run_files.time_breakdown import ACTIVITIES, WorkerTotals, find_bottleneck, find_stragglers
from gosgd.utils.atomic_files import to_json, write_atomically, write_shm_text

_log = logging.getLogger("gosgd")
_UNKNOWN_PEER = "unknown"


class TimeLog:
    """A worker's times are those of its first process, and its bytes those of all its shards."""

    def __init__(self, exchange: Exchange, directory: RunDirectory) -> None:
        self._exchange, self._directory = exchange, directory
        self._clock, self._recorder = exchange.job.clock, exchange.job.clock.recorder
        self._shard = exchange.job.shard or Shard()
        self._earlier: WorkerTotals | None = None  # of this rank's earlier processes
        self._logged_bytes: dict[str, int] = {}
        self._writes_timeline = False
        self._steps = 0

    def restore(self, totals: dict[str, Any]) -> None:
        self._earlier = WorkerTotals(**totals)

    def start(self) -> None:
        """Synchronous workers must call this right after a collective, which aligns the clocks of their hosts."""
        exchange = self._exchange
        has_rejoined = exchange.traits.rejoins and exchange.me.generation > 0
        if has_rejoined or (self._earlier is None and exchange.steps):  # it has not loaded a checkpoint of its own
            self._earlier = _read_logged_totals(self._directory, exchange.me.rank) or self._earlier
        is_first = not (has_rejoined or exchange.steps) or not self._directory.timeline(exchange.me.rank).exists()
        self._writes_timeline = is_first and self._shard.index == 0
        self._start_time = self._clock.now()
        self._recorder.start(self._start_time, exchange.flat.vector.device)

    def end_step(self) -> None:
        self._recorder.end_step(self._exchange.steps, self._clock.now())
        self._steps += 1
        if self._steps == TIMELINE_STEPS and not self._clock.simulated:  # for a report while the job runs
            self.write_timeline()

    def totals(self) -> dict[str, Any]:
        """Return the fields of `WorkerTotals` since the start of training. All shards must call this."""
        self._recorder.update()
        seconds, steps, sent_bytes, _ = self._earlier or WorkerTotals({}, 0, {})
        return {
            "time_breakdown": {name: seconds.get(name, 0.0) + self._recorder.seconds[name] for name in ACTIVITIES},
            "timed_steps": steps + self._recorder.steps,
            "sent_bytes_to": dict(Counter(sent_bytes) + Counter(self._sent_bytes())),
        }

    def _sent_bytes(self) -> dict[str, int]:
        # A custom method that communicates by itself reports at most a total.
        counts = dict(self._recorder.sent_bytes) or {_UNKNOWN_PEER: round(self._exchange.counter.sent_bytes() or 0)}
        if self._shard.count == 1:
            return counts
        peers = [SERVER, _UNKNOWN_PEER, *map(str, range(self._exchange.job.directory.capacity))]
        return dict(zip(peers, map(round, self._shard.sum(*(counts.get(peer, 0) for peer in peers))), strict=True))

    def metrics(self) -> dict[str, Any]:
        """Return the totals without the peers whose bytes are unchanged, which would fill the log of a large job."""
        totals = self.totals()
        logged, self._logged_bytes = self._logged_bytes, totals["sent_bytes_to"]
        changed = {peer: nbytes for peer, nbytes in self._logged_bytes.items() if nbytes != logged.get(peer)}
        return totals | {"sent_bytes_to": changed}

    def publish(self) -> None:
        """Send the totals to the worker that will write the summary. Call this before the final average."""
        exchange = self._exchange
        totals = self.totals()
        waits = self._recorder.recent_waits if exchange.traits.steps_together else ()
        text = json.dumps(totals | {"recent_waits": list(waits), "host": socket.gethostname()})
        exchange.transport.post_totals(text)
        if exchange.traits.collective and exchange.job.hosts is not None:
            for rank, peer_text in enumerate(exchange.coordination.gather_at_step(text) or ()):
                write_shm_text(exchange.job.directory.totals_file(rank), peer_text)

    def write_timeline(self) -> None:
        if not self._writes_timeline:
            return
        exchange = self._exchange
        self._recorder.update()
        content: dict[str, Any] = self._recorder.timeline(exchange.options.exchange_delay())
        if not self._clock.simulated:
            content["clock_offsets"] = {"unix": time.time() - time.monotonic()}
        if exchange.job.hosts is not None:
            content["host"] = socket.gethostname()
            offset_s = -self._start_time if exchange.traits.collective else exchange.transport.clock_offset()
            if offset_s is not None:
                content["clock_offsets"][f"job-{self._directory.job_number()}"] = offset_s
        try:
            path = self._directory.timeline(exchange.me.rank)
            write_atomically(path, lambda temp_path: temp_path.write_text(to_json(content) + "\n"), False)
        except OSError as error:
            _log.warning("the timeline could not be written: %s", error)


def _read_logged_totals(directory: RunDirectory, rank: int) -> WorkerTotals | None:
    lines = [line for line in read_lines(directory.path / f"workers/{rank}/metrics.jsonl") if "timed_steps" in line]
    sent_bytes = {peer: nbytes for line in lines for peer, nbytes in line["sent_bytes_to"].items()}
    return WorkerTotals(lines[-1]["time_breakdown"], lines[-1]["timed_steps"], sent_bytes) if lines else None


def add_time_breakdown(summary: RunSummary, exchange: Exchange, directory: RunDirectory, equal_steps: bool) -> None:
    """Add the totals that the workers have published. Those of a failed worker come from its metrics, if possible."""
    workers, hosts = {}, {}
    for rank in sorted({*range(exchange.job.workers), *(worker.rank for worker in exchange.view.all_members())}):
        published = read_json_object(exchange.job.directory.totals_file(rank))
        hosts[rank] = published.pop("host", None)
        if totals := WorkerTotals(**published) if published else _read_logged_totals(directory, rank):
            workers[rank] = totals
    summary["time_breakdown"] = [{"rank": rank, **worker.time_breakdown} for rank, worker in workers.items()]
    summary["traffic"] = [{"rank": rank, "sent_bytes_to": worker.sent_bytes_to} for rank, worker in workers.items()]
    if exchange.job.hosts is not None:
        summary["worker_hosts"] = {str(rank): host for rank, host in hosts.items() if host}
    timed = {rank: worker for rank, worker in workers.items() if worker.timed_steps}
    summary["stragglers"] = find_stragglers({rank: worker.step_s for rank, worker in timed.items()})
    simulated = exchange.job.clock.simulated
    has_link = simulated or exchange.job.spans_hosts
    summary["bottleneck"] = find_bottleneck(timed, exchange.traits.steps_together, equal_steps, simulated, has_link)
