"""Base class of the exchange methods: the life cycle of one worker in a job.

Each method, such as gossip or local SGD, has a module or package with an options class and an `Exchange` subclass.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.configs.component_registry import Registry
from gosgd.gossip.communication.membership.member import StopReason, WorkerId
from gosgd.gossip.communication.membership.published_weights import PublishedWeights, Publisher
from gosgd.gossip.communication.queue.mass import initial_masses
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.methods.exchange_runtime import ExchangeRuntime, reserve_shared_memory
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.added_tensor_search import AddedTensorSearch
from gosgd.gossip.runtime.consensus.consensus_reader import ConsensusReader
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.hooks import BeforeTrainingPass, after_each_eager_step, after_each_step
from gosgd.gossip.runtime.lifecycle.listener import StoppedByPeer, create_listener
from gosgd.gossip.runtime.lifecycle.skipped_steps import SkippedStepWarning
from gosgd.gossip.runtime.lifecycle.startup import check_models
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.consensus_error import Consensus
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.loaded_weights import LoadWatch
from gosgd.gossip.weights.optimizer_hooks import register_eager_post_hook, register_eager_pre_hook
from gosgd.gossip.weights.sharded_replicas import Shard, find_shard
from gosgd.gossip.weights.tensor_pieces import digest
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.gossip.communication.transports.remote.final_samples import FinalSamples

log = logging.getLogger("gosgd")


class Methods(Registry[type["Exchange"]]):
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

    def listed(self, predicate: Callable[[MethodTraits], object]) -> str:
        """Return the exchange methods whose `MethodTraits` satisfy `predicate` as "a, b or c", for error messages."""
        *leading_names, last_name = (name for name in self.names() if predicate(self._default_traits(name)))
        return f"{', '.join(leading_names)} or {last_name}" if leading_names else last_name

    def _default_traits(self, name: str) -> MethodTraits:
        method = self.get(name)
        return method.variant(method.Options.model_construct()).traits


METHODS = Methods("exchange method", key="method")


class Exchange(contextlib.AbstractContextManager["Exchange"], ABC):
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
        flat: this worker's parameters and buffers, flattened into one vector.
        steps: number of local steps taken. A worker that joins late inherits a peer's count.
        initial: this worker's initial push-sum weight (mass), as a fixed-point integer.
        transport: the memory and connections through which this worker reaches its peers.
        status: this worker's state and counters, which its peers can read.
        view: read access to the job's progress and to the status of all workers.
        publishing: shares weight snapshots between workers, and averages them into the consensus model.
        tracer: records the changes of the weights for `gosgd replay`.
        listener: notifies the `gosgd run` launcher when this worker starts and finishes.
    """

    Options: ClassVar[type[MethodConfig]]
    traits: MethodTraits = MethodTraits()
    """Tells launchers and trainers how to start, resume, evaluate, stop and restart this method's workers. On an
    instance, this is a copy that is bound to the worker (see `MethodTraits.of_worker`)."""
    resumes_own_weights: ClassVar[bool] = True
    """Whether each worker resumes from its own checkpoint's weights. If False, all workers use the newest weights."""
    holds_consensus = False
    """Whether this worker's model is the job's final averaged (consensus) model. After `close` this is true on exactly
    one worker, or on one worker of every host if hosts can join the job (`--listen`)."""
    missing_workers: Sequence[int] = ()
    """On the worker that holds the final model, the ranks whose last weights did not arrive completely."""
    after_late_answer: Callable[[], None] | None = None
    """Called whenever this worker has finished training and has served the peers that have not."""
    watches_loads = True
    """If only the optimizer changes the weights, all workers can clear this before `start`, which saves a little."""
    keeps_loads = True
    """Whether weights that all workers load during training stay loaded."""
    owed_steps = 0
    """Steps that the job has counted but lost in a failure. This worker takes as many without counting them again."""
    _repeated_steps = 0
    _load_watch: LoadWatch | None = None

    # ---- Abstract methods

    @abstractmethod
    def step(self) -> None:
        """Call `count_step`, then exchange with other workers. The training loop calls this after each update."""

    @abstractmethod
    def _leave(self, timeout_s: float) -> bool:
        """Communicate for the last time, and return whether this worker now holds the job's final averaged model."""

    # ---- Optional overrides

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
        self._resume(steps)
        self.status.become_active()
        self.transport.appear()
        check_models(self.transport)
        self._weights_ready()
        self.flat.reshard()
        return False

    def _weights_ready(self) -> None:
        """Hook called once the initial weights are in place. Extend it if the method keeps a copy of them."""
        self._start_hook.remove()
        self.flat.write_back()
        self.tracer.place(self.steps)
        if (self.traits.collective or self.traits.rejoins) and not self.options.averages_gradients:
            self._runtime.weight_checks.expect_steps()
        if self._load_watch is not None:
            self._load_watch.close()
        if self.watches_loads and self._remembers_weights():
            remembers_start = not self.traits.pushes or self._has_outer_optimizer()  # no message is that old
            self._load_watch = LoadWatch(self.flat, self.job.rank, watches_first_step=remembers_start)

    def _remembers_weights(self) -> bool:
        """Return whether the method has state or messages in flight that a load of other weights would outdate."""
        return False

    def _keeps_overwrites(self) -> bool:
        """Return whether weights that all workers overwrite in place stay, although the method remembers weights."""
        return False

    def _has_outer_optimizer(self) -> bool:
        """Return whether the method moves the weights by another multiple of the workers' mean update than 1."""
        return False

    def _adopt_loads(self, loads: dict[int, bool], is_last: bool) -> list[int]:
        """Adapt that state to `LoadWatch.loads`, and return the tensors for which this was possible."""
        return []

    def state_dict(self) -> dict[str, Any]:
        """Return the exchange's checkpoint state, which excludes model weights, messages and push-sum weight."""
        return {"job_step": self.job_step} if self.traits.rejoins else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state from `state_dict`.

        Raises:
            UserError: the state belongs to another method.
        """
        if state:
            raise UserError(
                f"cannot load the state with the keys {sorted(state)} into {type(self).__name__}, which keeps no state;"
                " is the checkpoint from another method?"
            )

    def save_pending_updates(self) -> dict[str, Any]:
        """Return checkpoint entries for the updates in transit, if `traits.saves_pending_updates`."""
        return {}

    def restore_pending_updates(self, state: dict[str, Any], states: Iterable[dict[str, Any]], is_own: bool) -> None:
        """Restore them from the loaded checkpoint and from the newest of each worker."""

    def stats(self) -> dict[str, float | None]:
        """Return communication metrics. Counters are cumulative since `start`."""
        return {"recoveries": self.recoveries} if self.traits.rejoins else {}

    def count_sent_bytes(self) -> float | None:
        """Return `stats()["sent_bytes"]`. Override this if `stats` resets a statistic or waits for the device."""
        return self.stats().get("sent_bytes")

    def wrap(self, model: nn.Module) -> nn.Module:
        """Return the module that the training loop calls: DDP for `fully_sync`, otherwise the model itself."""
        return model

    def central(self) -> Tensor | None:
        """Return the flat central weights (such as a parameter server's), or None if the method has none."""
        return None

    def global_weights(self) -> Tensor | None:
        """Return the flat weights that `consensus_weights` loads instead of the workers' mean, if any."""
        return self.central()

    def answer(self) -> None:
        """Override this no-op to handle peers' messages while training is paused. It may change the weights."""

    def _stay(self, timeout_s: float) -> None:
        """Override this no-op to keep exchanging after this worker's last step, until its peers have finished."""

    def _replace_weights(self) -> RecoveryResult:
        """Override this to replace diverged weights with a peer's or the server's. The default cannot recover."""
        return RecoveryResult.IMPOSSIBLE

    def _open_transport(self) -> Transport:
        """Create the shared memory through which peers reach this worker, and reserve its rank in the job."""
        return SharedMemory(self.job.directory, self.job.rank, self._vector_spec())

    # ---- Helpers for subclasses

    def count_step(self) -> None:
        """Increment the local step count and make it visible to the other workers.

        Raises:
            UserError: the exchange is closed, or the model's tensors are no longer views of the flat vector.
            DivergedError: see `check_weights`.
        """
        if self._closed:
            raise UserError("step() was called after close(); build a new exchange to continue training")
        self._consensus.raise_if_consensus_loaded("a step")
        if self.steps == 0 and not self.status.started:
            self._start_late(has_used_weights=True)
        if self.flat.mirrors_outdated:
            raise UserError(
                "the flat weight vector was changed but not copied to the lower-precision parameters; call"
                " exchange.flat.write_back() after every change"
            )
        self.flat.check()
        self._settle_loads()
        if self.owed_steps and self._process_steps:  # a first step counts, which tells the peers that it has weights
            self.owed_steps -= 1
            self._repeated_steps += 1
            self.status.advance_heartbeat()
        self._process_steps += 1
        self.continue_at(self.steps + 1)
        self._runtime.after_step(self.steps, self._process_steps, self.exchanges_further_tensors)
        self._consensus.publish_if_due()

    def _settle_loads(self, ends_step: bool = True, is_last: bool = False) -> None:
        if (watch := self._load_watch) is None:
            return
        loads = watch.take(is_last)
        adopted = [] if self.tracer.on else self._adopt_loads(loads, is_last)  # a replay knows only updates
        unkept = [index for index in loads.keys() - adopted if loads[index]]
        # Collective workers have a step in common, so they know at once if one of them has not loaded.
        rejects_loads = self.tracer.on or not self.keeps_loads or self.traits.collective
        if rejects_loads and watch.find_single_load(unkept, ends_step):
            self._reject_load(f"weights were loaded around step {self.steps}")
        elif unkept and (is_last or not ends_step or not rejects_loads):
            watch.warn(f"weights were loaded at step {self.steps}")
        if ends_step and (jumped := watch.end_step(is_last)):
            self._report_jumps(jumped, is_last)

    def _report_jumps(self, indices: list[int], is_last: bool) -> None:
        """A parameter that no optimizer trains, such as an EMA, can only change outside the optimizer."""
        optimizers = self._runtime.added.tensors.optimizers
        trained = {id(one) for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]}
        tensors = [self.flat.tensors[index] for index in indices]
        names = [tensor.name for tensor in tensors if not trained or id(tensor.whole) in trained]
        if not names or self._keeps_overwrites():
            return
        event = f"{names[0]!r} was changed abruptly outside the optimizer"
        # Without an optimizer, the change may be the training itself. In `close`, an error would cost the whole model.
        if not trained or (is_last and not self._has_outer_optimizer()):
            self._warn_about_load(event)
            return
        self.job.checks.fail(
            "loaded_weights",
            f"{event}, but the exchange takes that for a local update, and would undo or amplify it; call"
            " load_state_dict on all workers at the same step instead, or set weights before or after the training",
        )

    def _warn_about_load(self, event: str) -> None:
        if self._load_watch is not None:
            self._load_watch.warn(event)

    def _reject_load(self, event: str) -> None:
        method = self.Options.model_fields["method"].default
        cause = "with exchange.trace, the exchange" if self.tracer.on else f"the method {method}"
        fix = "before the first step or after the end of training, or use gosgd or a synchronous method without a trace"
        if self.keeps_loads and not self.tracer.on:
            event, fix = f"{event} on only some workers", "on all workers at the same step"
        self.job.checks.fail(
            "loaded_weights",
            f"{event}, but {cause} takes that for a local update, and would undo or amplify it; load weights {fix}",
        )

    def _record_move(self, do: str, **fields: Any) -> None:
        """After changing `flat.vector`, update the model's tensors and log the operation `do` for `gosgd replay`."""
        self.flat.write_back()
        self.tracer.move(do, **fields)

    def _record_center(self, center: Tensor) -> None:
        """Record a resumed job's initial central weights in the trace that `gosgd replay` reads."""
        self.tracer.center(center, self.steps)

    def _check_state(self, state: dict[str, Any], key: str) -> None:
        """Raise a `UserError` if `state` lacks `key`, which means that another exchange method saved it."""
        if key not in state:
            raise UserError(
                f"cannot load the state of {type(self).__name__}: {key!r} is missing from the keys {sorted(state)}; is"
                " the checkpoint from another method?"
            )

    def _vector_spec(self, slots: int = 0) -> VectorSpec:
        num_blocks = self.options.blocks_of(self.flat.dimension)
        # Peers compare this hash on joining. Include the block count, since all must split the weights the same way.
        fingerprint = self.flat.fingerprint ^ self.options.chosen_blocks()
        return VectorSpec(self.flat.dimension, self.flat.vector.dtype, slots, fingerprint, num_blocks)

    # ---- Construction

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
        self.seed = seed
        models = [model] if isinstance(model, nn.Module) else list(model)
        self.job = self._find_job(job, find_shard(models))
        self.listener = create_listener(self, models[0])
        try:
            self.job.checks.allow(allow)
            self.job.check_addresses()
            self.check_method_options(self.options, self.job.workers)
            self.flat = FlatParameters(model, self.options.local_patterns())
            self.options = self.options.for_model(self.flat.vector, self.job.clock.model_bytes, self.job.spans_hosts)
            reserve_shared_memory(self.job, self.traits, self.options, self.flat)
        except ValueError:
            self.job.abort()
            raise
        self._model, *self._other_modules = models
        replace_weights = self._replace_weights if self.traits.rejoins else None
        self._runtime = runtime = ExchangeRuntime(
            self.job, self.flat, models, self._open_transport, replace_weights, self._trains, self.abandon
        )
        self.transport, self.status, self.view = runtime.transport, runtime.status, runtime.view
        self.publishing, self.tracer = runtime.publishing, runtime.tracer
        self.traits = self.traits.of_worker(self)
        self._consensus = ConsensusReader(self, runtime.guard)

        self.initial = self._initial_mass()  # initial push-sum weight, as a fixed-point integer
        self.status.set_initial_mass(self.initial)
        self.steps = 0
        self._process_steps = 0  # local steps since this process started
        self._loaded_job_step = 0
        self._left = False  # whether `leave` has completed
        self._closed = False
        self._interrupted: Callable[[], bool] = lambda: False
        self._show: Callable[[str], None] = lambda line: print(line, file=sys.stderr)  # prints a user-facing message
        self._starts_itself = True
        # A script may call only layers. Those of a sharded model run when its weights are already gathered.
        callees = nn.ModuleList(models).modules() if self.job.shard is None else models
        self._start_hook = BeforeTrainingPass(callees, lambda: self.status.started or self.start())
        self._hooks: list[RemovableHandle] = []

    @classmethod
    def check_method_options(cls, options: MethodConfig, workers: int) -> None:
        """Raise `UserError` if this class cannot run with these options and this number of workers."""
        options.check(workers)

    @classmethod
    def variant(cls, options: MethodConfig) -> type[Exchange]:
        """Return the class that implements the method for these options, such as synchronous or asynchronous EASGD."""
        return cls

    @classmethod
    def traits_for(cls, name: str, options: MethodConfig) -> MethodTraits:
        """Return the traits for a launcher, which may depend on `options`. Error messages call the method `name`."""
        return cls.traits.named(name)

    def _find_job(self, given: Job | None, shard: Shard | None) -> Job:
        """Return `given`, or read the job from the environment. Raise if the method cannot use a sharded model."""
        if shard is not None and not self.traits.shards:
            raise UserError(
                f"got the method {self.Options.model_fields['method'].default}, which does not support a model sharded"
                f" with fully_shard, expected the method {METHODS.listed(lambda traits: traits.shards)}"
            )
        job = Job.from_environment(shard) if given is None else given
        if shard is not None and shard.count > 1 and job.shard is None:
            job.abort()
            raise UserError(
                "job= cannot be used with a model sharded with fully_shard, whose ranks already form one worker;"
                " remove job="
            )
        return job

    def _initial_mass(self) -> int:
        """Return this worker's initial push-sum weight: an equal share, or zero if it restarted or joined late."""
        # A sharded worker counts as restarted if any of its processes was, so that all shards get the same result.
        was_restarted = (self.job.shard or Shard()).any(self.me.generation > 0)
        initial_world_size = self.job.directory.founders
        if was_restarted or self.me.rank >= initial_world_size:
            return 0
        return initial_masses(initial_world_size)[self.me.rank]

    def _start_before_update(self, optimizer: Optimizer, *_: object) -> None:
        if self._starts_itself and not self.status.started:
            has_gradients = any(parameter.grad is not None for parameter in self.flat.parameters)  # unlike a closure
            if self._start_late(has_gradients):
                optimizer.zero_grad()  # they belong to the initial weights, and not to those of the running job

    def _start_late(self, has_used_weights: bool) -> bool:
        """Start although no forward pass has announced the first step. Return whether the job was already running."""
        self.flat.check()
        checksum = digest(self.flat.vector[: self.flat.parameter_size])
        if self.start() or self.steps:
            return True
        if has_used_weights and digest(self.flat.vector[: self.flat.parameter_size]) != checksum:
            self.job.checks.fail(
                "late_start",
                f"worker {self.job.rank} has begun its first step before it got the job's initial weights, because the"
                " model is compiled, in evaluation mode or never called;"
                " call exchange.start() before the training loop",
            )
        return False

    # ---- Setup before `start`

    def defer_start(self) -> None:
        """Disable the automatic call to `start` in the first forward pass or update."""
        self._starts_itself = False
        self._start_hook.remove()

    def overlap(self, optimizer: Optimizer) -> None:
        """Overlap communication with gradient computation. Afterwards only `optimizer` may change the weights.

        The state of the optimizer is reset if this worker recovers from weights that have diverged.
        """
        self._runtime.guard.recovery.optimizers.add(optimizer)
        self.watch(optimizer)
        if self._starts_itself and not self.status.started:
            self._hooks.append(register_eager_pre_hook(optimizer, self._start_before_update))
        if self.watches_loads and not self.options.averages_gradients:
            self._hooks += [
                register_eager_pre_hook(optimizer, lambda *_: self.flat.before_write()),
                register_eager_post_hook(optimizer, lambda *_: self.flat.after_write()),
            ]

    def watch(self, optimizer: Optimizer) -> None:
        """Register an optimizer, so that tensors it trains outside the model are averaged too, or cause a warning.

        `overlap` calls this method. Call it directly for a wrapper that keeps weight copies, such as Lookahead.
        """
        if not any(optimizer is registered for registered in self._runtime.added.tensors.optimizers):
            self._runtime.added.tensors.optimizers.append(optimizer)

    @property
    def exchanges_further_tensors(self) -> bool:
        """Whether tensors outside the flat weight vector are exchanged too, such as parameters unfrozen later."""
        return self._runtime.added.exchanges_added_tensors

    @property
    def further_groups(self) -> AddedTensorSearch:
        """Finds trained tensors that were not flattened with the model, such as parameters unfrozen later."""
        return self._runtime.added

    def exchange_only_vector(self) -> None:
        """Average only the initially flattened tensors, and warn if training changes others. Call before `start`."""
        self._runtime.added = AddedTensorSearch(self.job, self._runtime.added.tensors)

    def step_after(self, optimizer: Optimizer) -> None:
        """Call `step()` after every step of `optimizer`, until this worker leaves the job."""
        self.warn_of_skipped_steps(optimizer)
        self._hooks += after_each_eager_step(optimizer, self.step)

    def warn_of_skipped_steps(self, optimizer: Optimizer) -> None:
        """Warn if `GradScaler` skips a step on this worker, while synchronous peers may take it."""
        if self.traits.collective and not self.options.averages_gradients and self.job.workers > 1:
            self._hooks += after_each_step(optimizer, SkippedStepWarning(optimizer, self.job.rank).after_step)

    def record(self, folder: Path, updates: bool, job_step: Callable[[], int] | None = None) -> None:
        """Record this worker's exchanges for `gosgd replay`. Call it before `start`.

        Args:
            folder: directory for the traces of all workers.
            updates: whether to record every local update too.
            job_step: returns the LR schedule's current step, to record with each update; by default the local step.

        Raises:
            UserError: the worker has started, or NumPy does not support the dtype of the weights.
        """
        if self.status.started:
            raise UserError(
                f"record() was called after the exchange had started (at step {self.steps}); call it before the first"
                " step"
            )
        self.tracer.begin(folder, updates, job_step)

    def report_to(self, show: Callable[[str], None]) -> None:
        """Send this method's log messages to `show` instead of stderr."""
        self._show = show

    def store_center_in(self, folder: Path) -> bool:
        """Set the parameter server's checkpoint directory. Return False if the method has no server (the default)."""
        return False

    def continue_at(self, steps: int) -> None:
        """Set the local step count."""
        self.steps = steps
        self.status.set_steps(steps, self._process_steps - self._repeated_steps)

    def _resume(self, steps: int) -> None:
        self.flat.synchronize()
        self.continue_at(self.listener.begins_at(steps))
        if self.steps == 0 and (problem := self.options.find_separation(self.job.directory.founders, self.seed)):
            self.job.checks.fail("separate_models", problem)
        # Restarted and late-joining workers skip this, or the job's total would count the checkpoint's steps twice.
        if self.me.generation == 0 and self.me.rank < self.job.directory.founders:
            self.status.set_earlier_steps(self._steps_in_checkpoint())

    def load_job_step(self, job_step: int) -> None:
        """Restore only the global step, for a worker that resumes from a peer's checkpoint. Call it before `start`."""
        self._loaded_job_step = job_step

    def _steps_in_checkpoint(self) -> int:
        """Return the step count of the loaded checkpoint, summed over all workers."""
        return (self._loaded_job_step or self.steps) * self.job.workers

    # ---- During training

    @property
    def me(self) -> WorkerId:
        """This worker's rank and generation, which is the number of earlier processes with this rank."""
        return self.transport.me

    @property
    def mass(self) -> int:
        """This worker's push-sum weight as a fixed-point integer, or 0 if the method does not use push-sum."""
        return 0

    @property
    def last_sent_step(self) -> int:
        """The last local step whose update has reached another process, and would survive this one's failure."""
        return self.steps

    @property
    def lr_factor(self) -> float:
        """Factor by which the method multiplies the learning rate of the next update."""
        return 1.0

    @property
    def recoveries(self) -> int:
        """Number of times that this worker has replaced diverged weights and reset its optimizers."""
        return self._runtime.guard.recovery.count

    @property
    def memory_in_use(self) -> str:
        """Text that says whether message buffers are in GPU or host memory (decided in `start`); empty without any."""
        return self.transport.describe_slots(self.flat.vector.device)

    def total_steps(self, earlier: bool = False) -> int:
        """Return the local steps of all workers together, including failed ones.

        The counts of remote workers are only as recent as their last message.

        Args:
            earlier: whether to count from the start of training instead of the last resume. Steps that were rolled back
                after all workers failed are then excluded.
        """
        return self.view.total_steps(earlier)

    @property
    def job_step(self) -> int:
        """The global step: the total steps of all workers, divided by the number of workers.

        It equals `steps` if the workers are synchronous or do not communicate.
        """
        if self.traits.rejoins:
            return self.total_steps(earlier=True) // self.job.workers
        return self.steps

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
        fraction = min(1.0, self.total_steps(earlier=True) / total_steps)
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
        return self._consensus.is_loaded or self._runtime.guard.check(self.steps)

    def has_healthy_weights(self) -> bool:
        """Like `check_weights`, but never replace the weights or raise an error, so that training is unaffected."""
        return self._runtime.guard.is_healthy()

    def _trains(self) -> bool:
        return self.status.started and not (self._left or self._closed)

    def receive(self) -> None:
        """Merge the weights received from peers into the model, without starting a new exchange."""
        self.answer()

    def copy_weights(self) -> list[Tensor]:
        """Return a copy of all exchanged weights as vectors, which have the same layout on all workers."""
        self.flat.check()
        return [self.flat.vector.clone()]

    def load_weights(self, vectors: Sequence[Tensor]) -> None:
        """Load the result of any worker's `copy_weights` into the model. This also works after `close`."""
        (vector,) = vectors
        if self._load_watch is not None:
            self._load_watch.before_load({index: vector[span] for index, span in enumerate(self.flat.spans)})
        self.flat.load(vector)

    # ---- Evaluation of the consensus model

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
        with self._consensus.weights(has_left=self._left or self._closed) as ranks:
            yield ranks

    def consensus(self) -> Consensus | None:
        """Return the averaged model and the workers' squared distance from it, or None without weight snapshots."""
        return self.publishing.consensus(self.published, self.central())

    def publish(self) -> None:
        """Copy the weights to shared memory, so that another worker can average all models for evaluation."""
        self._consensus.schedule.disable_unless_explicit()
        self._consensus.publish()

    def publish_error_estimate(self) -> None:
        """Like `publish` on several hosts, if only the error of `consensus` is needed and not its weights."""
        self.publish()

    def publish_global_weights(self) -> list[int]:
        """Like `publish`, if `options.evaluates_global_weights()`. Return the step of each block's last update."""
        self.publish()
        return []

    def request_final_samples(self, interrupted: Callable[[], bool]) -> FinalSamples | None:
        """Ask remote workers for samples of their last weights, unless `consensus` can do without."""
        return None

    def publish_without_recovery(self) -> None:
        """Publish the weights if they are finite. Unlike `publish`, this is safe in the middle of a step."""
        self._consensus.publish_without_recovery()

    def publish_regularly(self, on: bool = True) -> None:
        """Enable or disable periodic weight snapshots in shared memory, which peers average in `consensus_weights`.

        It is on by default in three cases: under `gosgd run`, for CPU models of up to 32 MiB, and once a worker on this
        host has used `consensus_weights`. The default changes to off when the script calls `publish` itself.
        """
        self._consensus.schedule.choose(on)

    @property
    def publisher(self) -> Publisher:
        """Reads and writes the workers' weight snapshots for evaluation. The first use allocates shared memory."""
        return self.publishing.allocate()

    def allocate_publication(self) -> None:
        """Allocate the shared memory for weight snapshots now, instead of in the first call to `publish`."""
        self.publishing.allocate()

    def published(self, block: int = 0) -> list[PublishedWeights]:
        """Return slice number `block` of the latest weight snapshot of each worker that is alive or has finished."""
        return self.publishing.published(block)

    def all_published(self, job_step: int) -> bool:
        """Return whether each active, reachable worker has shared a weight snapshot since global step `job_step`."""
        return self._consensus.all_published(job_step)

    def gather_at_step(self, value: Any) -> list[Any] | None:
        """Override this to all-gather a JSON value. None means that there is no working process group."""
        return None

    def error_before_exchange(self) -> float | None:
        """Return the workers' squared distance from their mean weights before averaging, or None if not measured."""
        return None

    def broadcast_weights(self, source: int, weights: Tensor | None) -> contextlib.AbstractContextManager[None]:
        """Temporarily load rank `source`'s `weights` on all workers. A no-op unless a subclass overrides it."""
        return contextlib.nullcontext()

    def evaluate_and_leave(
        self, evaluate: Callable[[bool], None], all_leave: bool, timeout_s: float, stay: bool
    ) -> bool:
        """Call `leave`. Synchronous methods override this to also run `evaluate` before they disconnect."""
        return self.leave(timeout_s, stay)

    # ---- Shutdown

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

    def close(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        """Leave the job. A second call does nothing.

        Args:
            timeout_s: seconds to wait for another worker to take over this worker's mass (push-sum weight).
            stay: whether a gossip worker keeps exchanging until the others have finished their local steps. With False,
                a worker that has not started leaves without waiting, and its mass is lost.

        Returns:
            True on the one worker whose model is now the job's consensus model.
        """
        if self._closed:
            return False
        self.release(self.leave(timeout_s, stay))
        return self.holds_consensus

    def leave(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        """Run the first half of `close`, the final weight exchange. Shared memory stays readable until `release`."""
        if self._left or self._closed:
            return self.holds_consensus
        self._consensus.raise_if_consensus_loaded("close()")
        self.listener.leaves()
        self.job.clock.finish()
        if not self.status.started:
            self.start()
        self._settle_loads(is_last=True)
        if not self.check_weights() and not self._gets_weights_while_it_stays():
            self.abandon()
            return False
        if stay:
            self._runtime.finish_training(self.steps, self.exchanges_further_tensors)
            self._stay(timeout_s)
        else:
            self.status.set_stop_reason(StopReason.WITHDRAWN)
        self.holds_consensus = self._leave(timeout_s)
        self._left = True
        self.flat.reshard()
        return self.holds_consensus

    def _gets_weights_while_it_stays(self) -> bool:
        """Return True if this worker lacks valid weights, but can still fetch them while its peers finish training."""
        return False

    def release(self, last: bool) -> None:
        """Release the shared memory (the second phase of `close`). Without a launcher, the last worker deletes it."""
        if self._closed:
            return
        if self._left:
            self.listener.ends(last)
        self._closed = True
        self._start_hook.remove()
        for hook in self._hooks:
            hook.remove()
        if self._load_watch is not None:
            self._load_watch.close()
            self._load_watch = None
        self._runtime.release(last, self._close_transport)

    def _close_transport(self) -> None:
        self.transport.close()

    def abandon(self) -> None:
        """Leave immediately after an error, without waiting for peers or handing over the push-sum weight."""
        if self._closed:
            return
        self._interrupted = lambda: True
        if self.flat.vector.device.type != "cpu":
            with contextlib.suppress(RuntimeError):  # the device itself may have failed
                torch.accelerator.synchronize(self.flat.vector.device)
        self.status.set_stop_reason(StopReason.WITHDRAWN)
        self.status.become_gone()
        try:
            self.transport.appear()  # announce this worker, since peers may still be waiting for it to start
        finally:
            is_only_worker = self.job.workers == 1 and all(worker_id == self.me for worker_id in self.view.members())
            self.release(last=is_only_worker)
