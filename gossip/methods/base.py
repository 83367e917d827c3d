"""Base class of the exchange methods. A method is a module or package with an options class and a subclass."""

import contextlib
import logging
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Self

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.configs.component_registry import Registry
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.methods.collaborators.coordination import Coordination
from gosgd.gossip.methods.collaborators.counter import StepCounter
from gosgd.gossip.methods.collaborators.departure import Departure
from gosgd.gossip.methods.collaborators.hooks import TrainingHooks
from gosgd.gossip.methods.collaborators.loads import LoadHandler
from gosgd.gossip.methods.collaborators.resumption import Resumption
from gosgd.gossip.methods.collaborators.snapshots import Snapshots
from gosgd.gossip.methods.construction import find_job, reserve_shared_memory, vector_spec
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.added_tensor_search import AddedTensorSearch
from gosgd.gossip.runtime.consensus.publishing import Publishing
from gosgd.gossip.runtime.health.weight_guard import WeightGuard
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.listener import StoppedByPeer, create_listener
from gosgd.gossip.runtime.lifecycle.startup import check_models
from gosgd.gossip.runtime.tracer import Tracer
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.added_tensors import AddedTensorFinder
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import find_shard
from gosgd.utils.errors import UserError

log = logging.getLogger("gosgd")


class Exchange(ABC):
    """Base class of all exchange methods. An instance handles one worker's communication with the others.

    A worker calls `start` once, `step` after every local step, and `close` at the end. After an error it calls
    `abandon` instead of `close`. A `with` statement chooses between the two.

    Args:
        model: the model, which must be on its device. Its tensors become views of one vector. In a sequence of
            modules, which are exchanged together, the first is the model.
        job: the job and this worker's rank. By default they come from the environment of torchrun or `gosgd train`.
        seed: the seed of the method's random choices.
        allow: the names of checks that do not stop this job.
        options: options of the method; see its `Options`.

    Attributes:
        job: the job and this worker's rank.
        options: the method's validated options.
        modules: the model, and the modules that are exchanged with it.
        flat: this worker's parameters and buffers, flattened into one vector.
        steps: number of local steps taken. A worker that joins late inherits a peer's count.
        me: this worker's rank and generation, which is the number of earlier processes with this rank.
        transport: the memory and connections through which this worker reaches its peers.
        status: this worker's state and counters, which its peers can read.
        view: read access to the job's progress and to the status of all workers.
        show: prints a message for the user.
    """

    Options: ClassVar[type[MethodConfig]]
    traits: MethodTraits = MethodTraits()
    """Says whether the workers step together, and what happens if one fails."""
    lr_factor = 1.0
    """Factor by which the method multiplies the learning rate of the next update."""
    mass = 0
    """This worker's push-sum weight as a fixed-point integer, if `traits.has_mass`."""
    holds_consensus = False
    """Whether this worker's model is the job's final averaged (consensus) model. After `close` this is true on exactly
    one worker, or on one worker of every host if hosts can join the job (`--listen`)."""
    missing_workers: Sequence[int] = ()
    """On the worker that holds the final model, the ranks whose last weights did not arrive completely."""
    watches_loads = True
    """If only the optimizer changes the weights, all workers can clear this before `start`, which saves a little."""
    modes: ClassVar[Mapping[str, type[Exchange]]] = {}  # the subclass for each value of an option `mode`

    # A family of methods may replace these collaborators with subclasses.
    snapshots_class: ClassVar[type[Snapshots]] = Snapshots
    resumption_class: ClassVar[type[Resumption]] = Resumption
    coordination_class: ClassVar[type[Coordination]] = Coordination
    departure_class: ClassVar[type[Departure]] = Departure

    def __init__(
        self,
        model: nn.Module | Sequence[nn.Module],
        *,
        job: Job | None = None,
        seed: int = 0,
        allow: Sequence[str] = (),
        **options: Any,
    ) -> None:
        self.options = self.Options.of(**options)
        self.traits = self.traits.for_job(getattr(self.options, "method", type(self).__name__), self.options)
        self.seed, self.steps = seed, 0
        self.modules: Sequence[nn.Module] = [model] if isinstance(model, nn.Module) else list(model)
        if (shard := find_shard(self.modules)) is not None and not self.traits.shards:
            raise UserError(
                f"got the method {self.traits.method}, which does not support a model sharded with fully_shard,"
                f" expected the method {METHODS.listed(lambda traits: traits.shards)}"
            )
        self.job = job = find_job(job, shard)
        self.listener = create_listener(self, self.modules[0])
        try:
            job.checks.allow(allow)
            job.check_addresses()
            self.options.check(job.workers)
            self.flat = flat = FlatParameters(model, self.options.local_patterns())
            self.options = self.options.for_model(flat.vector, job.clock.model_bytes, job.spans_hosts)
            reserve_shared_memory(job, self.traits, self.options, flat)
        except ValueError:
            job.abort()
            raise
        try:
            self.transport = transport = self._open_transport()
        except ValueError, OSError:
            if not job.supervised:
                job.directory.release()
            raise
        transport.clock = job.clock
        self.me, self.status, self.view = transport.me, transport.status, JobView(transport, job.directory)
        self.show: Callable[[str], None] = lambda line: print(line, file=sys.stderr)
        self._interrupted: Callable[[], bool] = lambda: False

        self.publishing = Publishing(transport, self.view, flat)
        self.tracer = Tracer(transport, flat, job.workers)
        self.guard: WeightGuard = WeightGuard(job, flat, lambda: self.departure.is_in_job(), self.abandon)
        self.added = AddedTensorSearch(job, AddedTensorFinder(flat, self.modules))
        self.counter: StepCounter = StepCounter(self)
        self.hooks: TrainingHooks = TrainingHooks(self)
        self.loads: LoadHandler = LoadHandler(self, self.hooks)
        self.snapshots: Snapshots = self.snapshots_class(self, self.counter)
        self.resumption: Resumption = self.resumption_class(self, self.snapshots)
        self.departure: Departure = self.departure_class(self, self.snapshots, self.loads, self.hooks)
        self.coordination: Coordination = self.coordination_class(self, self.departure)

    # ---- What a method implements

    @abstractmethod
    def step(self) -> None:
        """Call `count_step`, then exchange with other workers. The training loop calls this after each update."""

    @abstractmethod
    def _leave(self, timeout_s: float) -> bool:
        """Communicate for the last time, and return whether this worker now holds the job's final averaged model."""

    # ---- What a method may override

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job. The first forward pass in training mode calls this if the training loop does not.

        Args:
            steps: number of local steps already taken, when resuming.
            interrupted: ends the wait for other workers when it returns True.

        Returns:
            Whether the weights and the step count were received from another worker.

        Raises:
            UserError: another worker has a different model.
        """
        self.counter.resume(steps)
        self.status.become_active()
        self.transport.appear()
        check_models(self.transport)
        self._weights_ready()
        self.flat.reshard()
        return False

    def _weights_ready(self) -> None:
        """Hook called once the initial weights are in place. Extend it if the method keeps a copy of them."""
        self.hooks.defer_start()
        self.flat.write_back()
        self.tracer.place(self.steps)
        if (self.traits.collective or self.traits.rejoins) and not self.options.averages_gradients:
            self.added.checks.expect_steps()
        self.loads.begin()

    def state_dict(self) -> dict[str, Any]:
        """Return the exchange's checkpoint state, which excludes model weights, messages and push-sum weight."""
        return {"job_step": self.counter.job_step} if self.traits.rejoins else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state from `state_dict`.

        Raises:
            UserError: the state belongs to another method.
        """
        if self.traits.rejoins and state.keys() == {"job_step"}:
            self.counter.loaded_job_step = state["job_step"]
        elif state:
            raise UserError(
                f"cannot load the state with the keys {sorted(state)} into {type(self).__name__}, which keeps no state;"
                " is the checkpoint from another method?"
            )

    def stats(self) -> dict[str, float | None]:
        """Return communication metrics. Counters are cumulative since `start`."""
        return {"recoveries": self.guard.recovery.count} if self.traits.rejoins else {}

    def wrap(self, model: nn.Module) -> nn.Module:
        """Return the module that the training loop calls: DDP for `fully_sync`, otherwise the model itself."""
        return model

    def central(self) -> Tensor | None:
        """Return the flat central weights (such as a parameter server's), or None if the method has none."""
        return None

    def overlap(self, optimizer: Optimizer) -> None:
        """Overlap communication with gradient computation. Afterwards only `optimizer` may change the weights.

        The state of the optimizer is reset if this worker recovers from weights that have diverged.
        """
        self.guard.recovery.optimizers.add(optimizer)
        self.hooks.follow(optimizer)

    def answer(self) -> None:  # noqa: B027
        """Override this no-op to handle peers' messages while training is paused. It may change the weights."""

    def _stay(self, timeout_s: float) -> None:  # noqa: B027
        """Override this no-op to keep exchanging after this worker's last step, until its peers have finished."""

    def _open_transport(self) -> Transport:
        """Create the shared memory through which peers reach this worker, and reserve its rank in the job."""
        return SharedMemory(self.job.directory, self.job.rank, vector_spec(self.options, self.flat))

    # ---- What a method calls

    def count_step(self) -> None:
        """Increment the local step count and make it visible to the other workers.

        Raises:
            UserError: the exchange is closed, or the model's tensors are no longer views of the flat vector.
            DivergedError: see `check_weights`.
        """
        if self.departure.is_closed:
            raise UserError("step() was called after close(); build a new exchange to continue training")
        self.snapshots.raise_if_consensus_loaded("a step")
        if self.steps == 0 and not self.status.started:
            self.hooks.start_late(has_used_weights=True)
        if self.flat.mirrors_outdated:
            raise UserError(
                "the flat weight vector was changed but not copied to the lower-precision parameters; call"
                " exchange.flat.write_back() after every change"
            )
        self.flat.check()
        self.loads.settle()
        self.counter.count()
        self.tracer.update(self.steps)
        self.guard.after_step(self.steps, self.counter.process_steps)
        self.added.after_step(self.counter.process_steps)
        self.snapshots.publish_if_due()

    # ---- What a training loop calls

    def progress(self, total_steps: int) -> float:
        """Return the fraction of a job that the workers have completed together, from 0 to 1.

        Args:
            total_steps: training duration, as the total number of steps of all workers.
        """
        if total_steps < 1:
            raise UserError(
                f"got total_steps={total_steps}, expected at least 1; pass the number of training steps, summed over"
                " all workers"
            )
        self.listener.plans(total_steps)
        fraction = min(1.0, self.counter.total_steps(earlier=True) / total_steps)
        shard = self.job.shard
        if shard is None or shard.count == 1:
            return fraction
        # Each shard reads the step counters separately. Use shard 0's result so that all shards stop at the same step.
        shared_fraction = torch.tensor(fraction, device=self.flat.vector.device)
        dist.broadcast(shared_fraction, group=shard.group, group_src=0)
        return float(shared_fraction)

    def check_weights(self) -> bool:
        """Make sure that the weights have not diverged, for example before they are saved. This waits for the device.

        If the weights are non-finite or have exploded, the worker restores them from a peer or the parameter server and
        resets its optimizer state. `step` also recovers automatically, but may detect divergence a few steps later.

        Returns:
            Whether the weights are healthy. If False, the worker is still waiting for a peer's weights; do not save.

        Raises:
            DivergedError: no healthy weights exist, or this worker has diverged too often. The worker has left the job.
        """
        return self.snapshots.is_loaded or self.guard.check(self.steps)

    def copy_weights(self) -> list[Tensor]:
        """Return a copy of all exchanged weights as vectors, which have the same layout on all workers."""
        self.flat.check()
        return [self.flat.vector.clone()]

    def load_weights(self, vectors: Sequence[Tensor]) -> None:
        """Load the result of any worker's `copy_weights` into the model. This also works after `close`."""
        (vector,) = vectors
        if self.loads.watch is not None:
            self.loads.watch.before_load({index: vector[span] for index, span in enumerate(self.flat.spans)})
        self.flat.load(vector)

    def evaluates(self) -> bool:
        """Return whether this worker should evaluate the averaged model, which the lowest rank still training does."""
        return self.view.evaluates(self.me) and not self.listener.peer_evaluates()

    @contextlib.contextmanager
    def consensus_weights(self) -> Iterator[list[int]]:
        """Context manager that loads the consensus weights into the model, and restores the local ones on exit.

            if exchange.evaluates():
                with exchange.consensus_weights():
                    validate(model)

        The consensus weights are the central weights if the method has any, such as a parameter server's. Otherwise
        they are the mean of this worker's weights and its peers' latest snapshots, weighted by push-sum weight. The
        call does not wait for other workers. Snapshots older than the most recent 20% of the job's steps are skipped
        with a warning. This worker does not exchange weights inside the `with` block.

        Yields:
            The ranks of the workers whose snapshots were averaged; empty if central weights were loaded.

        Raises:
            UserError: the block takes a step or closes the exchange, or the consensus is not available to this worker.
        """
        with self.snapshots.weights(has_left=self.departure.is_over) as ranks:
            yield ranks

    def close(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        """Leave the job. A second call does nothing.

        Args:
            timeout_s: seconds to wait for another worker to take over this worker's mass (push-sum weight).
            stay: whether a gossip worker keeps exchanging until the others have finished their local steps. With False,
                a worker that has not started leaves without waiting, and its mass is lost.

        Returns:
            True on the one worker whose model is now the job's consensus model.
        """
        if self.departure.is_closed:
            return False
        self.departure.release(self.departure.leave(timeout_s, stay))
        return self.holds_consensus

    def abandon(self) -> None:
        """Leave immediately after an error, without waiting for peers or handing over the push-sum weight."""
        if not self.departure.is_closed:
            self._interrupted = lambda: True
            self.departure.withdraw()

    def __enter__(self) -> Self:
        self.listener.has_block = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> bool:
        try:
            if kind in (None, StoppedByPeer):
                self.close()
        finally:
            self.abandon()  # does nothing after a successful `close`
        return kind is StoppedByPeer


def check_state(exchange: Exchange, state: dict[str, Any], key: str) -> None:
    """Raise a `UserError` if `state` lacks `key`, which means that another exchange method saved it."""
    if key not in state:
        raise UserError(
            f"cannot load the state of {type(exchange).__name__}: {key!r} is missing from the keys {sorted(state)}; is"
            " the checkpoint from another method?"
        )


def implementation(method: type[Exchange], options: Any) -> type[Exchange]:
    """Return the class that implements the method for these options, such as synchronous or asynchronous EASGD."""
    return method.modes[options.mode] if method.modes else method


class Methods(Registry[type[Exchange]]):
    """Registry that maps each method name to its `Exchange` subclass."""

    def get(self, name: str) -> type[Exchange]:
        """Return the registered method `name`, or the user-defined class `package.module:Class`.

        Raises:
            UserError: the name is unknown, or the class is not an `Exchange`.
        """
        method = super().get(name)
        if not (isinstance(method, type) and issubclass(method, Exchange)):
            raise UserError(f"got exchange method {name}, expected a subclass of gosgd.Exchange")
        return method

    def traits(self, name: str, options: MethodConfig) -> MethodTraits:
        """Return the traits of a job with the method `name`."""
        return implementation(self.get(name), options).traits.for_job(name, options)

    def listed(self, predicate: Callable[[MethodTraits], object]) -> str:
        """Return the exchange methods whose `MethodTraits` satisfy `predicate` as "a, b or c", for error messages."""
        *leading_names, last_name = (name for name in self.names() if predicate(self._default_traits(name)))
        return f"{', '.join(leading_names)} or {last_name}" if leading_names else last_name

    def _default_traits(self, name: str) -> MethodTraits:
        method = self.get(name)
        return implementation(method, method.Options.model_construct()).traits


METHODS = Methods("exchange method", key="method")
