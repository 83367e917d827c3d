"""Synchronous SGD that splits each global batch by worker speed, and tolerates workers that fail, hang or join.

Every row of the mixing matrix K is (0, n_1/N, ..., n_M/N), where worker m computes n_m of a step's N samples. Up to
rounding, the update therefore equals single-process training on the whole batch.
"""

import contextlib
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import replace
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from gosgd.gossip.communication.membership.member import JobPhase, State, StopReason
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication_matrices import CENTER, Average, Schedule, SyncMixing, worker_rows
from gosgd.gossip.methods.balanced_sync.gradient_sum import GradientSum, Report
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError, QuorumGroup
from gosgd.gossip.methods.balanced_sync.membership import Membership, StoppedError
from gosgd.gossip.methods.balanced_sync.split import Split, split_into_micro_batches, uncovered_ranges
from gosgd.gossip.methods.balanced_sync.training_state import Stateful, TrainingState
from gosgd.gossip.methods.balanced_sync.work_timer import WorkTimer
from gosgd.gossip.methods.base import METHODS, Exchange, check_state, log
from gosgd.gossip.methods.collaborators.coordination import Coordination
from gosgd.gossip.methods.collaborators.departure import Departure
from gosgd.gossip.methods.collaborators.snapshots import Snapshots
from gosgd.gossip.methods.construction import vector_spec
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.devices.out_of_memory import is_out_of_memory
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.runtime.traits.balanced import BalancedTraits
from gosgd.gossip.weights.added_tensors import OPTIMIZER_COPY, REASON_MODIFIED, REASON_OUTSIDE_MODEL, REASON_UNFROZEN
from gosgd.gossip.weights.consensus_error import Consensus
from gosgd.gossip.weights.tensor_pieces import checksum, iter_chunks
from gosgd.utils.errors import UserError

_CHECKSUM_INTERVAL = 100
"""Steps between checksum comparisons of the workers' weights, since different GPUs may round updates differently."""
_FINGERPRINT_SALT = 0x62616C616E636564
"""XORed into the model hash that workers compare on joining, so that workers using another method are rejected."""


class BalancedSyncConfig(MethodConfig):
    """Options of `balanced_sync`: synchronous SGD with load balancing and fault tolerance.

    Attributes:
        split: load balancing of the global batch. `auto`: by measured speed; `equal`: an even split; or one ratio per
            worker, such as [5, 2, 1] (additional workers get the mean).
        batch_size: global batch size. null: `data.batch_size` x `train.grad_accum_steps` x the initial number of
            workers; a resumed run keeps this value.
        silence_s: seconds (at least three steps) before training continues without an unresponsive or unreachable
            worker. The worker rejoins when it recovers.
        timeout_s: seconds before training continues without a worker that responds but does not finish its step.
    """

    method: Literal["balanced_sync"] = "balanced_sync"
    split: Literal["auto", "equal"] | list[Annotated[float, Field(ge=0, allow_inf_nan=False)]] = "auto"
    batch_size: int | None = Field(default=None, ge=1)
    silence_s: float = Field(default=5.0, ge=1)
    timeout_s: float = Field(default=300.0, ge=1)
    averages_gradients: ClassVar[bool] = True
    records_traces: ClassVar[bool] = False
    publishes: ClassVar[bool] = False

    def exchanges(self, workers: int) -> Schedule:
        """For mixing-matrix analysis, describe each step as an average of all workers, weighted by local batch size."""
        ratio = None if isinstance(self.split, str) or len(self.split) != workers else tuple(self.split)
        return [SyncMixing("every step", Average(worker_rows(workers), CENTER, ratio), always=True)]

    def assumption(self) -> str:
        return (
            "assumes equally fast workers; otherwise each worker's column is weighted by its speed"
            if self.split == "auto"
            else ""
        )

    def copies(self, dimension: int) -> float:
        """Count one model-sized buffer, which holds the all-reduced gradients separately from the local ones."""
        return 1.0

    def check(self, workers: int) -> None:
        if self.trace != "off":
            raise UserError(
                f"got trace={self.trace} with balanced_sync, expected off: it is equivalent to single-process"
                " training, which needs no replay"
            )
        if not isinstance(self.split, str) and (len(self.split) != workers or not any(self.split)):
            raise UserError(
                f"got split {self.split}, expected auto, equal, or one number for each of"
                f" the {workers} workers, not all 0"
            )


class Part(NamedTuple):
    """A micro-batch: the samples for one forward and backward pass.

    Attributes:
        step: number of updates so far. It selects the batch.
        samples: the slice of the global batch to compute.
        fraction: size of this slice relative to the global batch. Multiply a mean loss by it.
    """

    step: int
    samples: slice
    fraction: float


class EqualSnapshots(Snapshots):
    """All workers have identical weights, so there is nothing to share or average."""

    _exchange: BalancedSync

    def publish(self) -> None:
        pass

    def all_published(self, job_step: int) -> bool:
        return True

    def consensus(self) -> Consensus | None:
        exchange = self._exchange
        return Consensus(exchange.flat.vector.clone(), 0.0, [exchange.steps] * len(exchange._membership.members))


class QuorumCoordination(Coordination):
    _exchange: BalancedSync

    def gather_at_step(self, value: Any) -> list[Any] | None:
        return self._exchange.gather(value)


class QuorumDeparture(Departure):
    def leave(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        """Leave the job. Exit at once if the weights never arrived, or if `stay` is False and `start` never ran."""
        if self._exchange.status.state == State.JOINING or not (self._exchange.status.started or stay):
            self._exchange.abandon()
            return False
        return super().leave(timeout_s, stay)


@METHODS.register(BalancedSyncConfig)
class BalancedSync(Exchange):
    """Synchronous data parallelism, as in DDP, with load balancing, fault tolerance and elastic membership.

    With `compute_gradient`, each global batch is split by worker speed, and a worker failure loses no samples. In any
    other training loop each worker loads its own batch, and the backward pass averages the gradients of the surviving
    workers.
    """

    Options = BalancedSyncConfig
    options: BalancedSyncConfig
    traits = BalancedTraits(averages_published=False)
    snapshots_class, coordination_class, departure_class = EqualSnapshots, QuorumCoordination, QuorumDeparture

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        device = self.flat.vector.device
        self._membership = Membership(self.job, self.transport, device, self.options.silence_s, self.options.timeout_s)
        self._state = TrainingState(self.flat, self.modules, self.added.tensors.optimizers)
        self._batch_splitter = Split(self.options.split)
        self._reducer = GradientSum(
            self._membership, self._state, self._batch_splitter, self._on_gradient, self._on_state_loaded
        )
        self._timer = WorkTimer(device)
        # Silence the warnings about tensors that are never averaged: identical gradients already keep them in sync.
        self.added.harmless_reasons = {REASON_MODIFIED, OPTIMIZER_COPY, REASON_OUTSIDE_MODEL, REASON_UNFROZEN}
        self._sync_on_backward = True  # False inside `no_sync`
        self._all_reduce_queued = False
        self._has_local_gradient = False
        self._max_micro_batch: int | None = None
        self._halved_micro_batch: int | None = None  # None if the current one is too small to halve
        self._is_out_of_memory = False
        self._step_is_timed = False  # do not time the first step, which includes loader startup and compilation
        self._weights_differ = False
        self._idle_ranks: set[int] = set()
        self.status.set_local_batch_size(0)
        self.added.exchanges_added_tensors = True  # every tensor with a gradient is synchronized
        self.counter.total_steps = self._total_steps
        self.guard.recovery.replace = lambda: RecoveryResult.IMPOSSIBLE  # the peers have the same weights
        self.departure.on_disconnect += [lambda: self._reducer.buckets.close(), self._membership.close]
        self.tracer.obstacle = "balanced_sync cannot record a trace, because it has no weight exchange to replay"

    def _open_transport(self) -> Transport:
        """Open the channel for heartbeats and membership. It needs no weight buffers: gradients use gloo or NCCL."""
        job, spec = self.job, vector_spec(self.options, self.flat)
        spec = replace(spec, fingerprint=spec.fingerprint ^ _FINGERPRINT_SALT, blocks=1, slot_bytes=8)
        if job.hosts is None:
            return SharedMemory(job.directory, job.rank, spec)
        return MultiHost(job.directory, job.rank, spec, job.hosts)

    def share(self, *objects: Stateful) -> None:
        """Register objects, such as a scheduler or a `GradScaler`, whose state is sent to joining workers.

        All workers must register the same objects in the same order, before their first step. Weights, buffers and the
        optimizers passed to `attach` are always sent.
        """
        self._state.objects += objects

    def state_dict(self) -> dict[str, Any]:
        return {"job_step": self.steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Only validate the state. The step count is restored through `start(steps)`."""
        check_state(self, state, "job_step")

    # ---- startup

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job, and copy the state of the worker with the most steps. Return whether `steps` changed.

        If `interrupted` ends the wait, this worker has no weights, and `close` returns immediately.
        """
        self._interrupted = interrupted
        if self.status.started:
            return False
        self.counter.resume(steps)
        self.hooks.defer_start()
        self._reducer.rebuild_buckets_if_needed()
        self.status.become_joining()
        self._membership.appear(has_state=self.steps > 0 or self._membership.joining.may_begin_with_own_weights())
        try:
            self._reducer.start(f"{self.me.rank}.{self.me.generation}", self.steps, lambda: self._interrupted())
        except StoppedError:
            return False
        self.status.activate_with_local_weights()
        self.status.set_job_phase(JobPhase.BEGUN)
        self._weights_ready()
        return self.steps != steps

    def _on_state_loaded(self, steps: int) -> None:
        if steps and not self.added.tensors.optimizers:
            raise UserError(
                "this worker has no optimizer into which to load the other workers' optimizer state; call"
                " gosgd.attach(model, optimizer), or exchange.overlap(optimizer) before the first step"
            )
        if self.status.state == State.ACTIVE:
            log.warning(
                "worker %d: dropped out at step %d and rejoins at step %d; the other workers continued without it",
                self.me.rank,
                self.steps,
                steps,
            )
        self.counter.continue_at(steps)
        self._timer.reset()

    # ---- training loops that use `compute_gradient` to split a global batch

    def compute_gradient(
        self,
        backward: Callable[[Part], object],
        samples: int | Callable[[int], int],
        *,
        largest_pass: int | None = None,
        smallest_pass: int = 1,
        totals: Sequence[Tensor] = (),
    ) -> None:
        """Compute the gradient of the global batch together with the other workers, and store it in `.grad`.

            def backward(part):
                inputs, targets = batch_of(part.step)  # the same on all workers
                loss = criterion(model(inputs[part.samples]), targets[part.samples])
                (loss * part.fraction).backward()

            exchange.compute_gradient(backward, samples=256)
            optimizer.step()

        A worker that had dropped out reloads its peers' state in this call, so `steps` may jump forward.

        Args:
            backward: runs a forward and a backward pass. It may be called any number of times, or not at all. If it
                runs out of memory, all of this worker's samples are computed again in smaller micro-batches.
            samples: the global batch size, or a function of the step that returns it.
            largest_pass: maximum micro-batch size.
            smallest_pass: minimum micro-batch size, such as 2 with batch normalization; the same on all workers.
            totals: tensors that `backward` accumulates into. They are zeroed first and summed over all workers.

        Raises:
            StoppedError: the `interrupted` callback passed to `start` returned True while waiting for other workers.
        """
        parts = self.parts(samples, largest_pass, smallest_pass, totals)
        for part in parts:
            try:
                backward(part)
            except BaseException as error:
                if not self.retries_after(error):
                    parts.throw(error)

    def parts(
        self,
        samples: int | Callable[[int], int],
        largest_pass: int | None,
        smallest_pass: int,
        totals: Sequence[Tensor],
    ) -> Generator[Part]:
        """`compute_gradient` for a caller that computes each part in the body of a loop."""
        self._prepare_all_reduce()
        reducer = self._reducer
        reducer.rebuild_buckets_if_needed()
        reducer.totals = totals
        self._state.snapshot_buffers()
        reducer.drop_gradient()
        self._timer.reset()
        batch_size = 0
        earlier_bytes = reducer.sent_bytes

        def build_report() -> Report:
            measured_s = self._timer.seconds()
            compute_s = self.job.clock.compute_seconds(reducer.samples, measured_s if self._step_is_timed else 0.0)
            return Report(
                seconds=compute_s, batch=batch_size, checksum=self._checksum(), began=self.job.clock.step_began()
            )

        try:
            with self.no_sync():
                for group in reducer.attempts(build_report):
                    batch_size = samples(self.steps) if callable(samples) else samples
                    if not reducer.held:
                        self._timer.reset()
                    gaps = uncovered_ranges(batch_size, reducer.covered_ranges)
                    ranges = self._local_ranges(gaps, group, smallest_pass)
                    yield from self._micro_batches(ranges, batch_size, largest_pass, smallest_pass)
        except BaseException as error:
            self._membership.abort_group(repr(error))  # some buckets may already be in an all-reduce
            self._has_local_gradient = False
            reducer.drop_gradient()  # leave a consistent state for checkpointing
            raise
        finally:
            reducer.totals = ()
        if nbytes := reducer.sent_bytes - earlier_bytes:
            ranks = sorted(worker_id.rank for worker_id in self._membership.members)
            self.job.clock.recorder.send(next((rank for rank in ranks if rank > self.me.rank), ranks[0]), nbytes)
        self._after_all_reduce()
        if reducer.has_fresh_outcome:
            self._update_load_balance(smallest_pass)

    def skip_measurement(self) -> None:
        """Exclude the current step from this worker's speed estimate. Call this from the `backward` callback."""
        self._step_is_timed = False

    def _local_ranges(self, missing_ranges: Sequence[range], group: QuorumGroup, min_size: int) -> list[range]:
        ranks = [worker_id.rank for worker_id in self._membership.members]
        local_ranges = []
        for gap in missing_ranges:
            local_batch_sizes = self._batch_splitter.parts(len(gap), ranks, min_size)
            local_ranges.append(gap[sum(local_batch_sizes[: group.rank]) :][: local_batch_sizes[group.rank]])
        return local_ranges

    def retries_after(self, error: BaseException) -> bool:
        """Return whether the part that has raised `error` ran out of memory, and comes again in smaller ones."""
        if not (isinstance(error, RuntimeError) and is_out_of_memory(error) and self._halved_micro_batch):
            return False
        self._max_micro_batch, self._is_out_of_memory = self._halved_micro_batch, True
        return True

    def _micro_batches(
        self, sample_ranges: list[range], batch: int, max_size: int | None, min_size: int
    ) -> Iterator[Part]:
        reducer = self._reducer
        while True:
            size_limit = min(filter(None, (max_size, self._max_micro_batch)), default=None)
            micro_batches = [
                micro_batch
                for span in sample_ranges
                for micro_batch in split_into_micro_batches(span, size_limit, min_size)
            ]
            retry_ranges = [*reducer.held, *sample_ranges]
            self._timer.start()
            self._is_out_of_memory = False
            for index, micro_batch in enumerate(micro_batches):
                if index == len(micro_batches) - 1:
                    reducer.overlap_next_pass()
                self._halved_micro_batch = -(-len(micro_batch) // 2) if len(micro_batch) >= 2 * min_size else None
                yield Part(self.steps, slice(micro_batch.start, micro_batch.stop), len(micro_batch) / batch)
                if self._is_out_of_memory:
                    break
                reducer.held.append(micro_batch)
                reducer.samples += len(micro_batch)
            else:
                self._timer.stop()
                return
            # Out of memory: the interrupted backward pass left partial gradients, so recompute all local samples.
            log.warning(
                "worker %d: out of memory with %d samples; retrying with smaller micro-batches",
                self.me.rank,
                len(micro_batch),
            )
            reducer.buckets.send_when_ready(None)
            reducer.drop_gradient()
            self._timer.reset()
            sample_ranges = retry_ranges

    def _update_load_balance(self, min_size: int) -> None:
        reports = self._reducer.outcome.reports
        ranks = [worker_id.rank for worker_id in self._membership.members]
        sample_counts, compute_s = [int(report.samples) for report in reports], [report.seconds for report in reports]
        local_samples = sample_counts[ranks.index(self.me.rank)]
        self.status.set_local_batch_size(local_samples)
        self._step_is_timed |= local_samples > 0
        self._batch_splitter.observe(ranks, sample_counts, compute_s, min_size)
        if self.job.clock.simulated:
            self._simulate_step(max(report.began for report in reports), dict(zip(ranks, compute_s, strict=True)))
            compute_s = [self._timer.seconds()]  # timeouts need the real step time, not the simulated one
        self._membership.set_step_time(max(compute_s), self.options.silence_s)
        idle_ranks = self._batch_splitter.idle(sum(sample_counts), ranks, min_size)
        if idle_ranks != self._idle_ranks and self.evaluates():
            for rank in sorted(idle_ranks - self._idle_ranks):
                self.show(f"worker {rank} gets no samples, because it would only slow the others down")
            for rank in sorted((self._idle_ranks - idle_ranks) & {*ranks}):
                self.show(f"worker {rank} gets samples again")
        self._idle_ranks = idle_ranks

    def _simulate_step(self, began: float, seconds: dict[int, float]) -> None:
        """Advance the simulated clock by one step's computation and collectives."""
        clock = self.job.clock
        clock.divide_step(began, seconds)
        clock.all_reduce_gradients(self._reducer.buckets.parameters)
        clock.all_reduce(self._reducer.extra_bytes)
        clock.all_gather()

    # ---- DDP-style training loops, in which each worker loads its own batches

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Context manager that accumulates gradients locally without an all-reduce, like DDP's `no_sync`."""
        was_syncing, self._sync_on_backward = self._sync_on_backward, False
        try:
            yield
        finally:
            self._sync_on_backward = was_syncing

    def _on_gradient(self) -> None:
        self._has_local_gradient = True
        if self._sync_on_backward and not self._all_reduce_queued:
            self._all_reduce_queued = True
            self._reducer.overlap_next_pass()
            torch.autograd.Variable._execution_engine.queue_callback(self._average_gradients)

    def _average_gradients(self) -> None:
        """Replace the gradients by their mean over the workers, at the end of a backward pass."""
        self._all_reduce_queued = False
        self._reducer.samples = 1
        self._prepare_all_reduce()
        for _ in self._reducer.attempts(lambda: Report(checksum=self._checksum())):
            pass  # the backward pass has already computed the gradient
        self._after_all_reduce()

    # ---- shared by `compute_gradient` and DDP-style loops

    def _prepare_all_reduce(self) -> None:
        if self.departure.is_closed:
            raise UserError("a gradient was computed after close(); build a new exchange to continue training")
        if not self.status.started:
            self.start()
        if self.status.state == State.JOINING:
            raise StoppedError(f"worker {self.me.rank} was stopped before it received the model weights")

    def _checksum(self) -> float:
        if self.steps % _CHECKSUM_INTERVAL != _CHECKSUM_INTERVAL - 1:
            return 0.0
        return float(checksum(self.flat.vector[: self.flat.parameter_size]) % (1 << 52))

    def _after_all_reduce(self) -> None:
        self._has_local_gradient = False
        reports = self._reducer.outcome.reports
        self._weights_differ = self._reducer.has_fresh_outcome and len({report.checksum for report in reports}) > 1

    def step(self) -> None:
        """Count the step. The gradients were summed before the optimizer used them.

        Raises:
            UserError: the last backward pass was inside `no_sync`.
        """
        if self._has_local_gradient:
            raise UserError(
                "optimizer.step() was called with unsynchronized gradients; run the last backward pass outside"
                " no_sync()"
            )
        self.count_step()
        self._reducer.commits.count_step(self.steps)
        if self._weights_differ:
            self._equalize_weights()
        self._state.snapshot_buffers()

    def _equalize_weights(self) -> None:
        """Broadcast rank 0's weights, so that rounding differences between workers do not accumulate."""
        self._weights_differ = False
        log.info(
            "worker %d: the weights of the workers differ at step %d, and are being resynchronized",
            self.me.rank,
            self.steps,
        )
        group = self._membership.group
        assert group is not None
        try:
            for chunk in iter_chunks(self.flat.vector[: self.flat.parameter_size]):
                received = chunk.clone()  # a failed broadcast leaves undefined values in its buffer
                group.broadcast(received, source=0)
                chunk.copy_(received)
        except GroupBrokenError as error:
            self._membership.abort_group(str(error))
        self.flat.write_back()

    def stats(self) -> dict[str, float | None]:
        """Return the local batch size, throughput, traffic, wait time, world size and process groups formed so far."""
        return {
            "part": self.status.part,
            "speed": self._batch_splitter.samples_per_second(self.me.rank),
            "sent_bytes": self._reducer.sent_bytes,
            "waited_s": self._reducer.waited_s,
            "workers": len(self._membership.members),
            "groups": self._reducer.groups,
        }

    # ---- progress and evaluation

    def _total_steps(self, earlier: bool = False) -> int:
        """Return the step count times the initial world size. `earlier` includes the steps before a resume."""
        steps_before_resume = (
            0 if earlier else max(status.earlier_steps for status in [self.status, *self.transport.all_statuses()])
        )
        return max(0, self.steps * self.job.workers - steps_before_resume)

    def gather(self, value: Any) -> list[Any] | None:
        """All-gather a JSON value. All workers must call this after the same step.

        Returns:
            None if the process group has failed or changed since that step, because peers may have skipped this call.
        """
        group = self._membership.group
        if group is None or not self._reducer.has_fresh_outcome:
            return None
        try:
            return group.gather(value)
        except GroupBrokenError as error:
            self._membership.abort_group(str(error))
            return None

    def evaluates(self) -> bool:
        """Return whether this worker runs evaluation: the lowest live rank does, on each host in an elastic job."""
        return self.me == next(filter(self.transport.evaluated_here, self._membership.members), None)

    # ---- shutdown

    def _leave(self, timeout_s: float) -> bool:
        return self._membership.leave(self.steps, self.status.finish == StopReason.ALL_STEPS_DONE, timeout_s)
