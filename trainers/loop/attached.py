"""Connects the modules that a training loop has attached to the exchange and to the worker's services."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.gossip import BalancedSync, Exchange, between_micro_batches
from gosgd.gossip.communication.recorder import Recorder
from gosgd.trainers.config import RunConfig, get_method_options, get_method_traits
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.micro_batches import BalancedMicroBatches, MicroBatches
from gosgd.trainers.loop.sync_batch_norm import keep_batch_norm_in_worker
from gosgd.trainers.shared_batches import pool_batches
from gosgd.trainers.torch_settings.rng_state import seed_process
from gosgd.trainers.worker.data_wait import DataWaitTimer
from gosgd.trainers.worker.evaluator import Evaluator
from gosgd.trainers.worker.replicated_state import ReplicatedState
from gosgd.trainers.worker.services import WorkerServices
from gosgd.trainers.worker.training_state import TrainingState
from gosgd.trainers.worker_assembly import WorkerAssembly, create_profiler, worker_options

_EXCHANGES_WITHIN_STEPS_SINCE = 15  # a version of the run directory


class LoopStopped(BaseException):
    """Leaves the loop's function after a stop signal, because the code after its loop expects a trained model."""


class AttachedLoop:
    """One process's side of a loop, from `attach` on.

    Attributes:
        exchange, services: None in the followers of `train.replicate`, and outside a job.
        gradient_wait: records how long a backward pass waits for other workers, unless DDP's hooks do that.
    """

    def __init__(self, context: LoopContext, state: TrainingState, evaluator: Evaluator | None) -> None:
        self._context, self.state, self.evaluator = context, state, evaluator
        self.has_started = self.has_ended = False
        self.exchange: Exchange | None = None
        self.services: WorkerServices | None = None
        self.micro_batches = MicroBatches(context.run.train.grad_accum_steps, context.batches)
        self.gradient_wait: Recorder | None = None

    # ---- setup

    def connect(self, modules: Any) -> Any:
        """Join the job, and return `modules` in the form that the loop must call."""
        context, run, state = self._context, self._context.run, self.state
        keep_batch_norm_in_worker(context, state.bare_model)
        batch_size = context.batches[0].batch_size if context.batches else 1
        self._assembly = assembly = WorkerAssembly(
            run, context.directory, context.job, context.device, state.bare_model, state.regularizers, batch_size
        )
        self.exchange, self._replication = assembly.exchange, assembly.replication
        state.shard, state.profile = assembly.shard, create_profiler(run, context.directory, context.job)
        if self.exchange is not None:
            self.exchange.watches_loads = context.may_load_weights
        if isinstance(state, ReplicatedState) and self._replication is not None:
            state.replication = self._replication
        for optimizer in state.optimizers:
            assembly.overlap(optimizer)
        is_replicated = self._replication is not None  # replicas share their weights only once per step
        is_older_run = context.directory.first_version() < _EXCHANGES_WITHIN_STEPS_SINCE
        if self.exchange is not None and not is_replicated and not is_older_run:
            self.micro_batches.exchange = partial(between_micro_batches, self.exchange)
        return self._wrap(modules)

    def _wrap(self, modules: Sequence[nn.Module]) -> Any:
        """Wrap the model, which its regularizers follow, in DDP if the job needs that."""
        (model, *regularizers), run = modules, self._context.run
        if self._replication is not None:
            model = self._replication.wrap(model, run.train.find_unused_parameters)
        elif self.exchange is not None:
            model = self.exchange.wrap(model)
        if isinstance(model, DistributedDataParallel):
            self.micro_batches.wrappers = [model]
        if self.exchange is not None and get_method_options(run).averages_gradients and self.exchange.job.workers > 1:
            self.gradient_wait = self.exchange.job.clock.recorder
        return [model, *regularizers]

    def _prepare(self) -> None:
        """Only now are all calls of `worker.batches` known, and with them the epoch."""
        context, state = self._context, self.state
        state.steps = context.progress.total_steps
        state.epoch_steps = None if context.run.train.epochs is None else context.progress.steps_per_epoch
        if get_method_traits(context.run).divides_batches:
            state.balanced = cast(BalancedSync, self.exchange)
            self.micro_batches = BalancedMicroBatches(state.balanced, state, context.batches, self._move_to)
            for scaler in (one for one in state.shared_objects() if isinstance(one, torch.amp.GradScaler)):
                scaler.scale(torch.zeros((), device=context.device))  # a worker without samples never initializes it
            state.balanced.share(*state.shared_objects(), *state.regularizers)

    def _start_batches(self) -> None:
        """Seed this process and its batches."""
        context, run, state = self._context, self._context.run, self.state
        generation = self._assembly.generation
        if self._replication is not None:
            generation = self._replication.share(generation)
        seed_process(run.seed, context.job.rank, generation, state.shard.index)
        if context.batches and run.simulate is None:  # loading takes no simulated time
            state.data_wait = DataWaitTimer(context.device, None if state.shard.index else state.loading_advice)
        job = context.job if self.exchange is None else self.exchange.job
        for index, batches in enumerate(context.batches):
            batches.start(generation)
            if run.train.profile is not None:
                batches.measure_wait = state.loading
            elif state.data_wait is not None:  # which is cheaper in each step
                batches.measure_wait = state.data_wait.measure
            if not batches.drawn_early:
                pool_batches(run, job, generation, batches.stream, index)

    def _start_services(self, run: RunConfig) -> WorkerServices:
        assert self.exchange is not None and self.evaluator is not None
        directory, writers, resume = self._context.directory, self._assembly.writers, self._context.resume
        self.evaluator.connect(self.exchange, writers)
        self.state.model_metadata = self.evaluator.model_metadata
        options = worker_options(run, directory)
        return WorkerServices(options, directory, self.exchange, self.state, self.evaluator, writers, resume)

    # ---- steps

    def steps(self) -> Iterator[int]:
        context, state = self._context, self.state
        self.has_started = True
        self._prepare()
        self._start_batches()
        if self.exchange is None:
            positions = cast(ReplicatedState, state).follow()
        else:
            self.services = self._start_services(context.run)
            context.cleanup.enter_context(self.services.running())
            positions = self.services.steps()
        for position in positions:
            if isinstance(state, ReplicatedState):
                state.announce_step(position)
            self.begin_iteration(position)
            yield context.progress.in_schedule(position)
            self.end_iteration()
        self.has_ended = True
        context.cleanup.close()
        if self.services is None or not self.services.is_complete:
            raise LoopStopped
        if self._replication is not None:
            self._replication.detach()

    def begin_iteration(self, position: int) -> None:
        self.state.profile.begin()
        self._move_to(position)
        self._context.progress.is_in_iteration = True

    def _move_to(self, position: int) -> None:
        self._context.progress.step = position

    def backward(self, loss: Tensor) -> None:
        if self.gradient_wait is not None and loss.grad_fn is not None:
            loss.grad_fn.register_prehook(self.gradient_wait.time_gradient_wait)
        with self.state.profile.range("backward"):
            torch.autograd.backward(loss)

    def end_iteration(self) -> None:
        state, progress = self.state, self._context.progress
        state.iterations += 1
        progress.last_position, progress.is_in_iteration = max(progress.step, progress.last_position), False
        if state.data_wait is not None:
            state.data_wait.end_step()
        if isinstance(state, ReplicatedState):
            state.replication.average_buffers()
