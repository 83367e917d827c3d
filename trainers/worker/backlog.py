"""Tracks the steps and batches that a job has counted, but that exist only in the memory of one asynchronous worker.

This backlog is lost if the worker fails. The job's step count never goes back for that. Instead, another process trains
on those batches again, and does not count the steps.
"""

import contextlib
import math
import os
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TypedDict

from gosgd.gossip.communication.membership.member import State, StopReason, WorkerId
from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.data.sampling.batch_pool import BatchPool, PoolRecord
from gosgd.trainers.run_files.events import record_event
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.worker.training_state import BatchStream

_LEDGER = struct.Struct("=qq")
"""A process's counted steps that would survive its failure, and the job's rolled-back steps when it began."""


class BacklogRecord(TypedDict):
    """The backlogs of a host's workers, as one checkpoint has seen them. Steps are those of the checkpoint's job."""

    ranks: list[int]
    counted: list[int]  # by rank: the steps that the job's step count includes
    kept: list[int]  # by rank: those that have reached another process
    owed: int  # the steps that the saving worker has yet to repeat
    pools: list[PoolRecord]
    epoch_lengths: list[int]  # by pool


@dataclass(frozen=True)
class Arrears:
    """The training that a resumed worker repeats, because the restored weights lack it."""

    steps: int
    pools: Sequence[tuple[int, Sequence[int]]]  # the batches that all workers had claimed, and this worker's
    epoch_lengths: Sequence[int]


class Backlog:
    """One worker's entry in the ledger of its host. It does nothing unless restarted workers rejoin a running job.

    Args:
        repeats: False if each worker takes a fixed number of steps, so that no other can make up for them.
    """

    def __init__(
        self, exchange: Exchange, directory: RunDirectory, streams: Sequence[BatchStream], repeats: bool
    ) -> None:
        self._exchange, self._directory, self._streams = exchange, directory, streams
        self._shard = exchange.job.shard or Shard()
        self._is_on = exchange.traits.rejoins and not exchange.traits.steps_together
        self._repeats = self._is_on and repeats
        self._steps_taken = self._lost_steps = 0
        self._written = b""
        self._has_looked_for_failures = False

    @property
    def _pools(self) -> dict[BatchPool, BatchStream]:
        """The other processes of a sharded worker only read the pools."""
        return {stream.pool: stream for stream in self._streams if stream.pool is not None and self._shard.index == 0}

    def _epoch_lengths(self) -> list[int]:
        return [stream.steps_per_epoch for stream in self._pools.values()]

    def start(self, arrears: Arrears | None, has_joined: bool) -> None:
        """Take over what a checkpoint or this rank's failed processes have left. Call it after `Exchange.start`.

        Args:
            has_joined: whether the weights have come from the running job.
        """
        if not self._is_on:
            return
        exchange = self._exchange
        self._lost_steps = exchange.view.lost_steps()
        steps = 0
        predecessors = exchange.me.predecessors()
        if arrears is not None and not self._lost_steps:
            steps = arrears.steps
            if arrears.epoch_lengths == self._epoch_lengths():
                for pool, (claimed, batches) in zip(self._pools, arrears.pools, strict=True):
                    pool.roll_back(0, claimed, batches)
        elif predecessors and (not has_joined or self._lost_steps > self._read(predecessors[-1])[1]):
            self._roll_back()
            if self._lost_steps and not has_joined and exchange.status.state == State.ACTIVE:
                self.report("snapshot_restart", step=exchange.counter.job_step)
        else:
            steps = sum(map(self._adopt, predecessors))
            if steps and not self._repeats:
                self.report("lost_steps", steps=steps)
        (exchange.counter.owed_steps,) = self._shard.agree(steps * self._repeats)
        self.update()

    def report(self, event: str, **details: int) -> None:
        """Record for the summary what the final model will lack."""
        if self._shard.index == 0:
            with contextlib.suppress(OSError):  # a full disk must not stop training
                record_event(self._directory, event, worker=self._exchange.me.rank, **details)

    def _roll_back(self) -> None:
        """All workers have failed, and the job continues from an earlier snapshot of the weights."""
        for member in self._exchange.me.predecessors():
            self._write_off(member)
        if self._lost_steps:
            self.move_pools(self._exchange.counter.job_step)

    def move_pools(self, job_step: int) -> None:
        """Continue with the batches of a global step, for weights that no checkpoint describes."""
        for pool, stream in self._pools.items():
            pool.roll_back(self._lost_steps, job_step * stream.batches_per_step * len(pool.ranks))

    def end_step(self) -> None:
        self._steps_taken += 1
        for pool in self._pools:
            pool.end_step()
        self.update()

    def update(self) -> None:
        """Record what the exchange has sent."""
        if not self._is_on:
            return
        exchange = self._exchange
        unsent = min(self._steps_taken, max(0, exchange.steps - exchange.counter.last_sent_step()))
        entry = _LEDGER.pack(exchange.status.process_steps - exchange.counter.owed_steps - unsent, self._lost_steps)
        if entry != self._written:
            self._written = entry
            with contextlib.suppress(FileNotFoundError):  # the last worker has removed the job's shared memory
                for pool in self._pools:  # first, so that a failure in between costs extra steps and no samples
                    pool.keep(unsent)
                self._write(exchange.me, entry)

    def must_continue(self) -> bool:
        """Return whether this worker has steps to repeat. Call this only when the job has taken all its steps."""
        exchange = self._exchange
        if self._repeats and not self._has_looked_for_failures:
            self._has_looked_for_failures = True
            steps = exchange.counter.owed_steps + sum(map(self._adopt, self._failed_members()))
            for pool, stream in self._pools.items():  # they include the batch on which a worker was computing
                steps = max(steps, math.ceil(pool.count_adopted() / stream.batches_per_step))
            (exchange.counter.owed_steps,) = self._shard.agree(steps)
            self.update()
        return exchange.counter.owed_steps > 0

    def _members(self) -> list[WorkerId]:
        return [member for member in self._exchange.view.all_members() if member.rank in self._exchange.job.local_ranks]

    def _failed_members(self) -> Iterator[WorkerId]:
        """Yield those whose restart may come too late, or never."""
        view = self._exchange.view
        for member in self._members():
            if (
                member != self._exchange.me
                and view.status(member).finish == StopReason.NOT_FINISHED
                and view.dead(member)
            ):
                yield member

    def _adopt(self, member: WorkerId) -> int:
        """Take over the backlog of a failed process, unless another worker has. Return its steps."""
        if (steps := self._write_off(member)) is None:
            return 0
        for pool in self._pools:
            pool.adopt(member)
        return steps

    def _write_off(self, member: WorkerId) -> int | None:
        if not self._exchange.job.directory.claim(f"backlog-{member.rank}-{member.generation}"):
            return None
        counted, (kept, _) = self._exchange.view.status(member).process_steps, self._read(member)
        self._write(member, _LEDGER.pack(counted, self._lost_steps))
        return max(0, counted - kept)

    def _read(self, member: WorkerId) -> tuple[int, int]:
        """A process without an entry has taken no step, or has run on a host that is gone."""
        try:
            return _LEDGER.unpack(self._exchange.job.directory.file(member, "backlog").read_bytes())
        except FileNotFoundError, struct.error:
            return self._exchange.view.status(member).process_steps, self._lost_steps

    def _write(self, member: WorkerId, entry: bytes) -> None:
        """Overwrite the entry without truncating it, because peers may be reading."""
        path = self._exchange.job.directory.file(member, "backlog")
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb", buffering=0) as file:
            file.write(entry)

    @contextlib.contextmanager
    def recording(self) -> Iterator[BacklogRecord | None]:
        """Describe the backlogs for a checkpoint whose weights and step count are read in this context.

        Peers keep training meanwhile. So what is kept is read first and what is counted last, and no step is missed.
        """
        if not self._is_on:
            yield None
            return
        exchange = self._exchange
        ranks = list(exchange.job.local_ranks)
        record = BacklogRecord(
            ranks=ranks,
            counted=[0] * len(ranks),
            kept=[0] * len(ranks),
            owed=exchange.counter.owed_steps,
            pools=[],
            epoch_lengths=self._epoch_lengths(),
        )
        for member in self._members():
            record["kept"][ranks.index(member.rank)] += self._read(member)[0]
        record["pools"] = [pool.record() for pool in self._pools]
        own_kept = self._read(exchange.me)[0]
        yield record
        self.update()  # reading the state has completed a push in the background
        if exchange.me.rank in ranks:
            record["kept"][ranks.index(exchange.me.rank)] += self._read(exchange.me)[0] - own_kept
        for member in self._members():
            record["counted"][ranks.index(member.rank)] += exchange.view.status(member).process_steps


def find_arrears(rank: int, latest: BacklogRecord, own: BacklogRecord | None) -> Arrears:
    """Return what a worker must repeat to reach the moment of the `latest` checkpoint.

    Args:
        own: from the worker's own checkpoint, if all training in that checkpoint is restored.
    """
    index = latest["ranks"].index(rank)
    if own is None:
        pools = [(pool["claimed"], pool["pending"][index]) for pool in latest["pools"]]
        return Arrears(max(0, latest["counted"][index] - latest["kept"][index]), pools, latest["epoch_lengths"])
    pools = []
    for pool, own_pool in zip(latest["pools"], own["pools"], strict=True):
        later = [batch for batch in pool["recent"][index] + pool["pending"][index] if batch >= own_pool["claimed"]]
        pools.append((pool["claimed"], [batch for batch in own_pool["unused"] if batch < pool["claimed"]] + later))
    return Arrears(
        own["owed"] + max(0, latest["counted"][index] - own["counted"][index]), pools, latest["epoch_lengths"]
    )
