"""Base of the exchange methods that use collective operations of torch.distributed."""

import contextlib
import dataclasses
import json
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.gossip.communication.deadline import Cancelled
from gosgd.gossip.communication.membership.published_weights import PublishedWeights
from gosgd.gossip.communication.transports.transfer_progress import show_progress
from gosgd.gossip.methods.base import Exchange
from gosgd.gossip.methods.collaborators.coordination import Coordination
from gosgd.gossip.methods.collaborators.resumption import CheckpointStore, Resumption
from gosgd.gossip.methods.collaborators.snapshots import Snapshots
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.job import COLLECTIVE_TIMEOUT_S
from gosgd.gossip.runtime.lifecycle.evaluation_barrier import EvaluationBarrier
from gosgd.gossip.runtime.lifecycle.stop_barrier import StopBarrier
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy, SynchronizedStopPolicy
from gosgd.gossip.runtime.load_vote import LoadVote
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.simulation.central_all_reduce import central_all_reduce
from gosgd.gossip.weights.consensus_error import Consensus
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.tensor_pieces import digest, iter_chunks
from gosgd.gossip.weights.weight_means import all_reduce_bytes, summation_dtype
from gosgd.gossip.weights.weight_sample import count_sketch, sample_stride, sample_weights
from gosgd.utils.errors import UserError

_PIECES, _FINAL_PIECES = 32, 8
"""Each piece costs latency. The final average has fewer, because no checkpoint waits for its cancellation."""
_MIN_PIECE_BYTES, _MAX_PIECE_BYTES = 32 << 10, 32 << 20
_SHORT_BYTES = 32


class CollectiveSnapshots(Snapshots):
    """Averages the weights of one step: through shared memory on one host, and with an all-reduce on several."""

    _exchange: Collective
    mean: Consensus | None = None  # the result of that all-reduce

    def publish(self) -> None:
        exchange = self._exchange
        if exchange.job.hosts is None:
            super().publish()
            return
        mean = exchange._average_weights(exchange.flat.vector.clone(), "the average to evaluate")
        error = self._error_from_mean(iter_chunks(mean[: exchange.flat.parameter_size]))
        # The other workers keep it too, so that `broadcast_weights` need not send it again.
        self._keep(mean if exchange.evaluates() else mean.cpu(), error)

    def publish_error_estimate(self) -> None:
        self._keep(self._exchange.flat.vector, self._estimate_error())

    def _keep(self, weights: Tensor, error: float) -> None:
        self.mean = Consensus(weights, error, [self._exchange.steps] * self._exchange.job.workers)

    def published(self, block: int = 0) -> list[PublishedWeights]:
        return [snapshot for snapshot in super().published(block) if snapshot.step == self._exchange.steps]

    def consensus(self) -> Consensus | None:
        if self._exchange.job.hosts is None and self.mean is None:
            return super().consensus()
        consensus = self.mean if self._exchange.evaluates() else None
        self.mean = None
        central_weights = self._exchange.central()
        return consensus if consensus is None or central_weights is None else consensus._replace(vector=central_weights)

    def take_known_consensus(self) -> Tensor:
        """Return the consensus weights as far as this worker knows them, in a CPU tensor that may be overwritten."""
        own_weights, mean, self.mean = self._exchange.flat.vector, self.mean, None
        if (central_weights := self._exchange.central()) is not None:
            return central_weights.to("cpu", copy=True)
        weights = own_weights if mean is None else mean.vector
        return weights.to("cpu", copy=weights is own_weights)

    def error_before_exchange(self) -> float | None:
        if self._exchange.options.averages_gradients:
            return None
        return self.measure_error() if self._exchange.job.hosts is None else self._estimate_error()

    def _estimate_error(self) -> float:
        exchange = self._exchange
        exchange.flat.check()
        sample = sample_weights(exchange.flat).double()
        if exchange.options.evaluates_global_weights():  # the sample may be larger than a compressed exchange
            sample = count_sketch(sample)
        mean = exchange._all_reduce(sample.clone()).div_(exchange.job.workers)
        return sample_stride(exchange.flat) * float(exchange._all_reduce((sample - mean).square().sum()))

    def measure_error(self) -> float:
        """Return the sum of the workers' squared distances from their mean weights. All workers must call this."""
        exchange, flat = self._exchange, self._exchange.flat
        if exchange.job.workers == 1:
            return 0.0
        flat.check()
        dtype = torch.promote_types(flat.vector.dtype, torch.float32)
        chunks = (chunk.to(dtype, copy=True) for chunk in iter_chunks(flat.vector[: flat.parameter_size]))
        return self._error_from_mean(exchange._all_reduce(chunk).div_(exchange.job.workers) for chunk in chunks)

    def _error_from_mean(self, mean_chunks: Iterable[Tensor]) -> float:
        weights = self._exchange.flat.vector[: self._exchange.flat.parameter_size]
        error = torch.zeros((), dtype=torch.float64, device=weights.device)
        for chunk, mean in zip(iter_chunks(weights), mean_chunks, strict=True):
            error += (chunk.double() - mean).square().sum()
        return float(self._exchange._all_reduce(error))


class JointResumption(Resumption):
    _exchange: Collective

    def find_checkpoint[Checkpoint](self, store: CheckpointStore[Checkpoint], resume: bool) -> Checkpoint | None:
        """Load a checkpoint from the same step on all workers. Rank 0 decides whether to resume, and from where."""
        exchange = self._exchange
        workers = exchange.job.workers
        rank = exchange.job.rank
        damaged: set[tuple[int, int]] = set()
        while True:
            common = store.newest_common(damaged) if resume and rank == 0 else None
            choice = [-1] * (1 + workers) if common is None else [common[0], *common[1]]
            step, *sources = self._shard.agree(*exchange.broadcast(choice))
            if step < 0:
                return None
            checkpoint = store.read(step, sources[rank])
            if checkpoint is not None and exchange.traits.equal_weights and not store.has_same_method(checkpoint):
                checkpoint = store.read(step, sources[0])
            failed = exchange.sum([checkpoint is None and other == rank for other in range(workers)])
            if not any(failed):
                return checkpoint
            damaged |= {(step, source) for source, failure in zip(sources, failed, strict=True) if failure}

    def first_step(self, own_step: int | None, job_step: int) -> int:
        """Use rank 0's step, because checkpoints written by a gossip method can have different steps per worker."""
        return self._exchange.broadcast([job_step])[0]


class JointCoordination(Coordination):
    _exchange: Collective

    def gather_at_step(self, value: Any) -> list[Any]:
        return self._exchange.gather(value)

    def evaluation_is_due(self, evaluates: bool, evaluate: Callable[[], None]) -> None:
        """Evaluate now, or wait for the evaluating worker."""
        self._exchange.sum([0])  # barrier: the weight snapshots must exist before they are averaged
        with self.evaluating():
            evaluate()

    def evaluating(self) -> contextlib.AbstractContextManager[None]:
        return super().evaluating() if self._exchange.job.workers == 1 else self._evaluation_barrier.evaluating()

    @cached_property
    def _evaluation_barrier(self) -> EvaluationBarrier:
        job, timeout = self._exchange.job, self._exchange.options.collective_timeout()
        timeout_s = COLLECTIVE_TIMEOUT_S if timeout is None else timeout.total_seconds()
        return EvaluationBarrier(job.store("evaluation"), job.workers * self._shard.count, timeout_s)

    def stopping(self, interrupted: Callable[[], bool], grace_s: float) -> StopPolicy:
        job = self._exchange.job
        if job.workers == 1:
            return super().stopping(interrupted, grace_s)
        process = job.rank * self._shard.count + self._shard.index
        barrier = StopBarrier(job.store("stop"), process, job.workers * self._shard.count, grace_s / 2)
        return SynchronizedStopPolicy(self._shard, interrupted, barrier)

    @contextlib.contextmanager
    def broadcast_weights(self, source: int, weights: Tensor | None) -> Iterator[None]:
        exchange = self._exchange
        if exchange.traits.equal_weights:
            yield
            return
        if exchange.job.rank != source:
            weights = exchange.snapshots.take_known_consensus()  # if they equal the source's, nothing is sent
        with contextlib.nullcontext() if weights is None else exchange.flat.replaced(weights):
            exchange._broadcast_vector(source, "the weights to evaluate")
            exchange.flat.reshard()
            yield

    def evaluate_and_leave(
        self, evaluate: Callable[[bool], None], all_leave: bool, timeout_s: float, stay: bool
    ) -> bool:
        self._exchange._keeps_group = True
        is_last = self._departure.leave(timeout_s, stay)
        evaluate(is_last)
        self._exchange._keeps_group = False
        self._exchange._leave_group()
        return is_last


class Collective(Exchange):
    """Exchange in which all workers execute the same torch.distributed operations."""

    traits: LockstepTraits = LockstepTraits(shards=True)
    snapshots_class, resumption_class, coordination_class = CollectiveSnapshots, JointResumption, JointCoordination
    snapshots: CollectiveSnapshots
    _group_users: ClassVar[WeakSet[Collective]] = WeakSet()
    """The instances that use a default process group created by gosgd. The last one to close destroys the group."""
    _joined_group = False
    _keeps_group = False
    _collective_op_count = 0
    _saved_loads: Mapping[int, bool] = {}
    group: dist.ProcessGroup | None = None
    """Process group of the workers (None: the default group). With sharding, the ranks that hold the same shard."""
    side_groups: Mapping[str, dist.ProcessGroup] = {}
    """Extra process groups with the same ranks, by name, such as "overlap" for background transfers."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.counter.total_steps = self._total_steps

    def _total_steps(self, earlier: bool = False) -> int:
        return (self.steps if earlier else self.counter.process_steps) * self.job.workers

    @classmethod
    def create_side_groups(cls, options: MethodConfig, shard: Shard, workers: int) -> dict[str, dist.ProcessGroup]:
        """Override this to create extra named process groups over the workers, such as for background transfers.

        As with `dist.new_group`, every process in the job must call this, even if it has no `Exchange` instance.
        """
        return {}

    def join_group(self) -> None:
        """Join the default process group, creating it if necessary. `close` never destroys a user-created group.

        Raises:
            UserError: the workers have different models.
        """
        if self.job.workers == 1 or self._joined_group:
            return
        timeout = self.options.collective_timeout()
        had_default_group = dist.is_initialized()
        if not had_default_group:
            dataclasses.replace(self.job, collective_timeout=timeout).process_group(self.flat.vector.device)
            self._group_users.clear()
            self._group_users.add(self)
        elif self._group_users:
            self._group_users.add(self)
        if self.job.shard is not None:
            self.group = self.job.shard.group_with_replicas(self.job.workers, timeout=timeout)
        elif timeout and had_default_group and self.group is None:  # leave the timeout of the user's group unchanged
            self.group = Shard().group_with_replicas(self.job.workers, timeout=timeout)
        self._joined_group = True
        signature = torch.tensor([self.flat.dimension, self.flat.fingerprint], device=self.flat.vector.device)
        signature_bounds = torch.cat([signature, -signature])
        dist.all_reduce(signature_bounds, dist.ReduceOp.MAX, self.group)
        if not torch.equal(signature_bounds[:2], -signature_bounds[2:]):
            self._drop_group()
            raise UserError(
                f"got different models on the workers ({-signature_bounds[2]:,} to {signature_bounds[0]:,} elements),"
                " expected the same model on every worker (names, shapes, dtype, frozen values)"
            )
        if not self.side_groups:
            self.side_groups = self.create_side_groups(self.options, self.job.shard or Shard(), self.job.workers)

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the process group; at step 0, copy the weights of rank 0 to all workers, as DDP does."""
        self.join_group()
        self.flat.synchronize()
        if self.job.workers > 1:
            if steps == 0:
                self._broadcast_vector(0, "the initial weights")
                self.flat.write_back()
            else:
                dist.barrier(self.group)  # no worker may save a checkpoint before all workers have read theirs
        return super().start(steps, interrupted)

    def _weights_ready(self) -> None:
        super()._weights_ready()
        if self.loads.watch is not None:
            self.loads.watch.loads.update(self._saved_loads)

    @cached_property
    def _load_vote(self) -> LoadVote:
        return LoadVote(self.job, self.status, self.view, self.options.collective_timeout())

    def _adopt_loads(self, loads: dict[int, bool], is_last: bool) -> list[int]:
        """Adopt the tensors that all workers have loaded. Any other choice would make replicated state differ."""
        if not self._load_vote.is_unanimous(bool(loads)):
            return []
        indices = range(len(self.flat.tensors))
        loaded, changed = self.sum([i in loads for i in indices]), self.sum([loads.get(i, False) for i in indices])
        if adopted := [i for i in indices if loaded[i] == self.job.workers and changed[i]]:
            self.flat.check()
            self._restart_tensors(adopted)
        return adopted

    def _restart_tensors(self, indices: Sequence[int]) -> None:
        """Override this to make the method forget the earlier values of these `flat.tensors`, on all workers."""

    def _unsettled_loads(self) -> dict[str, Any]:
        """Return an entry for a `state_dict` that is saved between a load and the next step."""
        self.flat.before_write()
        return {"loads": dict(self.loads.watch.loads)} if self.loads.watch and self.loads.watch.loads else {}

    def _restore_loads(self, state: dict[str, Any]) -> None:
        self._saved_loads = state.get("loads", {})
        if self.loads.watch is not None:
            self.loads.watch.saved_loads = dict(self._saved_loads)

    def _mean_in_step(self, vector: Tensor) -> Tensor:
        """Return the mean over the workers, without cancellation. `vector` may be overwritten."""
        if self.job.workers == 1 or (self.job.hosts is not None and len(set(self.gather(digest(vector)))) == 1):
            return vector
        return self._all_reduce(vector.to(summation_dtype(vector.dtype))).div_(self.job.workers).to(vector.dtype)

    def _hosts_have_equal_weights(self) -> bool:
        """Compare digests, if the job has several hosts. Within one host, sending the weights is just as fast."""
        return self.job.hosts is not None and len(set(self.gather(digest(self.flat.vector)))) == 1

    def _broadcast_vector(self, source: int, subject: str) -> None:
        if not self._hosts_have_equal_weights():
            with self._showing_progress(subject, self.flat.vector.nbytes):
                for piece in self._cancellable_pieces(self.flat.vector):
                    dist.broadcast(piece, group=self.group, group_src=source)

    def _average_weights(self, weights: Tensor, subject: str) -> Tensor:
        """Average this worker's weights, or a copy of them, over all workers in place. Equal weights are not sent."""
        return weights if self._hosts_have_equal_weights() else self._all_reduce_mean(weights, subject)

    def _all_reduce_mean(self, vector: Tensor, subject: str) -> Tensor:
        """Average a whole vector in place, in at least float32. It may raise `Cancelled`, so no step may call it."""
        dtype = summation_dtype(vector.dtype)
        with self._showing_progress(subject, all_reduce_bytes(len(vector) * dtype.itemsize, self.job.workers)):
            for piece in self._cancellable_pieces(vector):
                for chunk in [piece] if piece.dtype == dtype else iter_chunks(piece):
                    chunk.copy_(self._all_reduce(chunk.to(dtype)).div_(self.job.workers))
        return vector

    def _cancellable_pieces(self, weights: Tensor) -> Iterator[Tensor]:
        """Yield the pieces of a transfer. At any worker's deadline, all raise `Cancelled` after the same piece.

        Abandoning a running collective would block the device and break the group, which the checkpoint may need.
        """
        deadline = self.transport.deadline
        if self.job.hosts is None or not deadline.has_checkpoints:
            yield weights
            return
        piece_bytes = weights.nbytes / (_FINAL_PIECES if self.departure.has_begun else _PIECES)
        piece_bytes = min(max(piece_bytes, _MIN_PIECE_BYTES), _MAX_PIECE_BYTES)
        piece_s = 0.0
        for piece in torch.split(weights, math.ceil(piece_bytes / weights.itemsize)):
            start_time = time.monotonic()
            votes = torch.tensor([int(deadline.remaining_s <= piece_s)], device=weights.device)
            work = dist.all_reduce(votes, group=self.group, async_op=True)
            yield piece
            work.wait()
            if (self.job.shard or Shard()).any(bool(votes)):
                raise Cancelled
            piece_s = time.monotonic() - start_time

    def _showing_progress(self, subject: str, total_bytes: int) -> contextlib.AbstractContextManager[None]:
        job = self.job
        return show_progress(subject, total_bytes, enabled=job.hosts is not None and job.local_rank == 0)

    def count_step(self) -> None:
        super().count_step()
        if self.snapshots.mean is not None and not self.evaluates():
            self.snapshots.mean = None

    def _all_reduce(self, tensor: Tensor, group: dist.ProcessGroup | None = None) -> Tensor:
        """Sum a tensor over all workers in place, and return it. `group` defaults to `self.group`."""
        all_reduce = central_all_reduce if self.job.is_large_simulation else dist.all_reduce
        all_reduce(tensor, group=group or self.group)
        return tensor

    def _start_all_reduce(self, tensor: Tensor, group: dist.ProcessGroup | None) -> dist.Work | None:
        """Start `_all_reduce`, and return the work to wait for, or None if it is complete."""
        if self.job.is_large_simulation:
            self._all_reduce(tensor, group)
            return None
        work: dist.Work = dist.all_reduce(tensor, group=group or self.group, async_op=True)
        return work

    def evaluates(self) -> bool:
        """Return whether this worker is the one that evaluates the averaged model."""
        return super().evaluates() if self.job.hosts is None else self.job.rank == 0

    def broadcast(self, numbers: Sequence[int]) -> list[int]:
        """Broadcast integers from rank 0. All workers must pass the same number of integers."""
        # Use an all-reduce, because a real broadcast would not make rank 0 wait for the other workers.
        return self.sum(numbers if self.job.rank == 0 else [0] * len(numbers))

    def sum(self, numbers: Sequence[int]) -> list[int]:
        """Return the sum of each integer over all workers."""
        self.join_group()
        values = torch.tensor(numbers, dtype=torch.int64, device=self.flat.vector.device)
        if self.job.workers > 1:
            self._all_reduce(values)
        return values.tolist()

    def gather(self, value: Any) -> list[Any]:
        """All-gather one value per worker. It is sent as JSON, because unpickling would run the sender's code."""
        if self.job.workers == 1:
            return [value]
        self.join_group()
        payload = json.dumps(value).encode()
        # Most values fit into the first round. A longer one only announces its length there.
        rows = self._gather_bytes(payload if len(payload) <= _SHORT_BYTES else b"#%d" % len(payload), _SHORT_BYTES)
        if lengths := [int(row[1:]) for row in rows if row.startswith(b"#")]:
            rows = self._gather_bytes(payload, max(lengths))
        return [json.loads(row) for row in rows]

    def _gather_bytes(self, payload: bytes, width: int) -> list[bytes]:
        rows = self.flat.vector.new_zeros(self.job.workers, width, dtype=torch.uint8)
        rows[self.job.rank].copy_(torch.frombuffer(bytearray(payload.ljust(width)), dtype=torch.uint8))
        self._all_reduce(rows.view(-1))
        return [row.tobytes() for row in rows.cpu().numpy()]

    def average(self) -> None:
        """Average the weights of all workers with one all-reduce of the flat vector."""
        if self.job.workers > 1:
            if self.departure.has_begun:
                self._average_weights(self.flat.vector, "the final average")
            else:
                self._all_reduce(self.flat.vector).div_(self.job.workers)
            self.job.clock.all_reduce(self.flat.vector.nbytes)
        self._record_collective_move("average")

    def _record_collective_move(self, do: str, **fields: Any) -> None:
        self._collective_op_count += 1
        self.tracer.write_back(do, turn=self._collective_op_count, **fields)

    def _leave(self, timeout_s: float) -> bool:
        self.average()
        return self._leave_group()

    def _leave_group(self) -> bool:
        """Leave the process group collectively. Return True on rank 0, which outputs the final model."""
        if self.job.workers > 1:
            dist.barrier(self.group)
        # Destroy the groups now: if gloo's threads free tensors after interpreter shutdown, the process aborts.
        for group in self.side_groups.values():
            dist.destroy_process_group(group)
        self.side_groups = {}
        if not self._keeps_group and self._unregister_group_user():
            dist.destroy_process_group()
        return self.job.rank == 0

    def _unregister_group_user(self) -> bool:
        """Unregister from the shared process group, and return whether the caller must now destroy the group."""
        if self not in self._group_users:
            return False
        self._group_users.discard(self)
        return not self._group_users and dist.is_initialized()

    def abandon(self) -> None:
        """Leave immediately; workers in a collective operation get an error when this process ends."""
        self._drop_group()
        super().abandon()

    def _drop_group(self) -> None:
        """Abort an NCCL process group, because a clean shutdown needs all workers. Aborting gloo would block."""
        if self._unregister_group_user() and dist.get_backend() == "nccl":
            dist.distributed_c10d._abort_process_group()
