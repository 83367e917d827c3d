"""Connects the modules that a user's loop has attached to the exchange and to the worker's services."""

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils._pytree import tree_leaves, tree_map

from gosgd.gossip import FullySync, GoSGD
from gosgd.gossip.communication.recorder import Recorder
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.simulation.central_all_reduce import central_average_hook
from gosgd.gossip.simulation.simulated_clock import SimulatedClock
from gosgd.gossip.weights.optimizer_hooks import run_eagerly
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.tensor_pieces import digest
from gosgd.gossip.weights.weight_checks import check_optimizer_precision
from gosgd.regularizers import Regularizer
from gosgd.trainers.checkpoints.warm_start import WarmStart
from gosgd.trainers.config import get_method_options, get_method_traits
from gosgd.trainers.local_step.data_wait import DataWaitTimer
from gosgd.trainers.local_step.regularizer_setup import exchanged_modules
from gosgd.trainers.local_step.train_step import rebuild_from_checkpoints
from gosgd.trainers.loop.checks import LoopChecks
from gosgd.trainers.loop.collective_watch import CollectiveWatch
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.eval_data import EvalData
from gosgd.trainers.loop.evaluator import DeriveMetrics, LoopEvaluator, check_arguments
from gosgd.trainers.loop.gradient_sync import GradientSync
from gosgd.trainers.loop.optimizers import LoopOptimizers, trained_ids, untrained_modules
from gosgd.trainers.loop.state import LoopTrainingState, ReplicatedLoopState
from gosgd.trainers.orthogonal_setup import orthogonalize_if_set
from gosgd.trainers.shared_batches import pool_batches
from gosgd.trainers.torch_settings.rng_state import seed_process
from gosgd.trainers.worker.services import WorkerServices
from gosgd.trainers.worker_assembly import WorkerAssembly, create_profiler
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import MODULE_NAMES
from gosgd.utils.secret_options import mask_secrets

_log = logging.getLogger("gosgd")
_AVERAGES_PASSES_SINCE = 13
"""The first version of the run directory whose loops regularize more than the last forward pass."""
_CHECKS_PRECISION_SINCE = 14
"""The first version of the run directory whose loops stop for 16-bit weights."""
_LOADING_ADVICE = "raise loader_workers of worker.batches, or num_workers of its DataLoader"


class LoopStopped(BaseException):
    """Leaves the user's function after a stop signal, because the code after its loop expects a trained model."""


def _named_models(modules: Any, device: torch.device) -> dict[str, nn.Module]:
    """Return the modules of the final model, without regularizers and `torch.compile` wrappers."""
    models = {}
    for name, module in modules.items() if isinstance(modules, dict) else enumerate(tree_leaves(modules)):
        if not isinstance(module, nn.Module):
            raise UserError(
                f"worker.attach: got the model {type(module).__name__}, expected a Module, or a list or dict of them"
            )
        if others := {parameter.device for parameter in module.parameters()} - {device}:
            raise UserError(f"worker.attach: got a model on {others.pop()}, expected {device}; use .to(worker.device)")
        if not str(name) or "." in str(name) or hasattr(nn.ModuleDict(), str(name)):
            raise UserError(f"worker.attach: got the name {name!r}, expected one that nn.ModuleDict accepts; rename it")
        if not isinstance(module, Regularizer):
            models[str(name)] = getattr(module, "_orig_mod", module)
    return models


def _checksums(module: nn.Module) -> list[int]:
    return [digest(parameter.detach()) for parameter in module.parameters()]


class AttachedLoop:
    """One process's side of a loop, from `attach` on. The followers of `train.replicate` have no exchange."""

    def __init__(
        self,
        context: LoopContext,
        modules: Any,
        optimizers: Any,
        schedulers: Any,
        epoch_schedulers: Any,
        objects: Mapping[str, Any],
        evaluate: Callable[..., Any] | None,
        eval_data: Any,
        derived_metrics: DeriveMetrics | None,
    ) -> None:
        self._context = context
        run = context.run
        if dist.is_initialized():
            raise UserError("got a process group, expected gosgd to create it; remove init_process_group from the loop")
        self.has_started = self.has_ended = False
        self._is_evaluating = self._has_own_collectives = False
        check_arguments(evaluate, eval_data is not None)
        self._eval_data, self._derived_metrics = eval_data, derived_metrics
        self._evaluate = evaluate and partial(self._run_evaluation, partial(evaluate, modules))
        has_one_model = context.job.workers == 1 or get_method_options(run).averages_gradients
        self._local_modules = {
            name: (one, _checksums(one))
            for name, one in objects.items()
            if isinstance(one, nn.Module) and not has_one_model
        }
        self._checked_evaluations: set[int] = set()
        named = _named_models(modules, context.device)
        model = next(iter(named.values())) if len(named) == 1 else nn.ModuleDict(named)
        regularizers = [module for module in tree_leaves(modules) if isinstance(module, Regularizer)]
        if context.directory.first_version() < _AVERAGES_PASSES_SINCE:
            for regularizer in regularizers:
                regularizer.count_only_last_pass()
        self._modules = nn.ModuleList([model, *regularizers])
        self._attached_modules = tree_leaves(modules)
        if run.train.init_from is not None:
            warm_start = WarmStart(run, model, rebuild_from_checkpoints)
            for line in warm_start.describe(None)[1:]:
                _log.warning("%s", line.removeprefix("warning: "))
            warm_start.load()
        self._optimizers = LoopOptimizers(
            tree_leaves(optimizers),
            tree_leaves(schedulers),
            self._modules,
            [*regularizers, *objects.values()],
            tree_leaves(epoch_schedulers),
        )
        models = [one for one in tree_leaves(modules) if one not in regularizers]
        orthogonalize_if_set(run.train, models, self._optimizers.all)
        if context.directory.first_version() >= _CHECKS_PRECISION_SINCE:
            check_optimizer_precision(self._optimizers.all, context.job.checks)
        profile = create_profiler(run, context.directory, context.job)
        state_class = LoopTrainingState if run.train.replicate == 1 else ReplicatedLoopState
        self.state = state_class(
            model, regularizers, self._optimizers, objects, context.batches, context.progress, context.device, profile
        )
        self.state.model_metadata = {MODULE_NAMES: ".".join(named)}

        self._assembly = assembly = WorkerAssembly(
            run, context.directory, context.job, context.device, model, regularizers, batch_size=1
        )
        self.exchange, self._replication, self._flat = assembly.exchange, assembly.replication, assembly.flat
        self.services: WorkerServices | None = None
        self._parameter_groups = 0
        self._adapt_assembly()
        self.gradient_sync = sync = self._create_gradient_sync()
        self.wrapped = modules if sync is None else tree_map(partial(self._wrap, sync), modules)
        self._watch: CollectiveWatch | None = None
        if dist.is_initialized():
            self._watch = CollectiveWatch(None if sync is None else sync.group, context.abort)
            context.cleanup.callback(self._watch.stopped.set)

    # ---- setup

    def _adapt_assembly(self) -> None:
        """Prepare the exchange for user code, which may call its own collectives."""
        exchange, workers = self.exchange, self._context.job.workers
        if isinstance(exchange, GoSGD):  # a loop such as SAM changes the weights before the optimizer does
            exchange.expect_other_writers()
        for optimizer in self._optimizers.all:
            self._assembly.overlap(optimizer)
        if self._replication is not None and isinstance(self.state, ReplicatedLoopState):
            self.state.join(self._replication)
        elif isinstance(exchange, Collective) and workers > 1:
            # On the default group, a stray collective of the user would be matched with one of ours.
            exchange.join_group()
            exchange.group = Shard().group_with_replicas(workers)

    def _create_gradient_sync(self) -> GradientSync | None:
        run, method = self._context.run, get_method_options(self._context.run)
        size, find_unused, section = run.train.replicate, run.train.find_unused_parameters, "train"
        compression = None
        if isinstance(method, FullySyncConfig):
            compression = getattr(self._replication or self.exchange, "compression", None)
            size *= self._context.job.workers
            find_unused, section = find_unused or method.find_unused_parameters, "exchange"
        if isinstance(self.exchange, FullySync):
            self.exchange.expect_averaged_gradients()
        if size == 1:
            return None
        ranks = [list(range(first, first + size)) for first in range(0, dist.get_world_size(), size)]
        weights = self._flat.vector[: self._flat.parameter_size]
        # An all-reduce within one worker is part of that worker's computation.
        recorder = self.exchange.job.clock.recorder if self.exchange and size > run.train.replicate else Recorder()
        return GradientSync(ranks, weights, find_unused, f"{section}.find_unused_parameters", recorder, compression)

    def _wrap(self, sync: GradientSync, module: nn.Module) -> nn.Module:
        if isinstance(module, Regularizer):
            return module
        if type(module) is nn.ModuleDict:
            return nn.ModuleDict({name: self._wrap(sync, child) for name, child in module.items()})
        if type(module) is nn.ModuleList:
            return nn.ModuleList(self._wrap(sync, child) for child in module)
        layers = set(module.modules())
        own = [one for one in self.state.regularizers if layers.intersection(one.layers.values())]
        wrapper: Any = sync.wrap(module, exchanged_modules(self._context.run, module, own)[1:])
        is_large = self._replication is None and self.exchange is not None and self.exchange.job.is_large_simulation
        if is_large and wrapper is not module and self._flat.vector.is_cpu and sync.compression is None:
            wrapper.register_comm_hook(sync.group, central_average_hook)
        return wrapper  # type: ignore[no-any-return]

    def _find_untrained(self) -> None:
        """Tell the exchange which parameters no optimizer trains. A loop may add parameter groups as it goes."""
        groups = sum(len(optimizer.param_groups) for optimizer in self._optimizers.all)
        if groups == self._parameter_groups:
            return
        self._parameter_groups, flat = groups, self._flat
        trained = set(map(id, self._modules[1:].parameters())).union(*map(trained_ids, self._optimizers.all))
        flat.untrained.clear()
        for tensor, span in zip(flat.tensors[: len(flat.parameters)], flat.spans, strict=False):
            if id(tensor.whole) not in trained:
                flat.untrained[tensor.name] = span

    def _fix_duration(self) -> None:
        """Only now are all calls of `worker.batches` known, and with them the epoch."""
        run, progress = self._context.run, self._context.progress
        assert run.loop is not None
        self.state.steps = progress.total_steps
        self.state.epoch_steps = None if run.train.epochs is None else progress.steps_per_epoch
        self._optimizers.settings = repr((progress.schedule_steps, sorted(mask_secrets(run.loop.options()).items())))
        if self._optimizers.epoch_schedulers:
            self._optimizers.steps_per_epoch = progress.steps_per_epoch
            self._optimizers.settings += f" in epochs of {progress.steps_per_epoch}"

    def _start(self) -> Iterator[int]:
        """Seed this process, and return the positions of its steps."""
        context, run = self._context, self._context.run
        self._fix_duration()
        self._find_untrained()
        self.state.own_schedulers = self._optimizers.find_own_schedulers()
        shard, modules = self._assembly.shard, self._attached_modules
        self._checks = LoopChecks(context, self.exchange, self._flat, shard, self.state, modules)
        if run.train.sampling not in ("once", "independent") and not context.batches:
            raise UserError("got train.sampling for a loop without worker.batches, expected no such key; remove it")
        if run.train.batch_multiplier > 1 and not context.batches:
            raise UserError("got train.batch_multiplier for a loop without worker.batches, expected no such key")
        generation = self._assembly.sampler_id.generation
        if self._watch is not None:
            self._watch.end_iteration()
        if self._replication is not None:
            generation = self._replication.share(generation)
        seed_process(run.seed, context.job.rank, generation, self._assembly.shard.index)
        if context.batches and run.simulate is None:  # loading takes no simulated time
            self.state.data_wait = DataWaitTimer(context.device, None if self.exchange is None else _LOADING_ADVICE)
        job = context.job if self.exchange is None else self.exchange.job
        for index, batches in enumerate(context.batches):
            batches.start(generation)
            if not batches.drawn_early:
                pool_batches(run, job, generation, batches.stream, index)
            if self.state.data_wait is not None:
                batches.measure_wait = self.state.data_wait.measure
        if self.exchange is None:
            assert isinstance(self.state, ReplicatedLoopState)
            return self.state.follow()
        has_partition = any(batches.is_partitioned for batches in context.batches)
        eval_data = None
        if self._eval_data is not None:
            batch_size = context.batches[0].batch_size // run.train.replicate if context.batches else 0
            eval_data = EvalData(self._eval_data, batch_size or None, context.device)
        evaluator = LoopEvaluator(
            run,
            self.exchange,
            self.state.bare_model,
            self._modules,
            self._evaluate,
            eval_data,
            has_partition,
            self._derived_metrics,
            self.state.model_metadata,
        )
        if self.state.epoch_steps and self._evaluate and not run.run.eval_every:
            run = run.model_copy(update={"run": run.run.model_copy(update={"eval_every": self.state.epoch_steps})})
            if context.job.local_rank == 0:
                context.directory.update_env_file(eval_every=run.run.eval_every)
        self.services = self._assembly.create_services(run, self.state, evaluator, context.resume)
        context.cleanup.enter_context(self.services.running())
        return self.services.steps()

    # ---- steps

    def steps(self) -> Iterator[int]:
        self.has_started = True
        with register_optimizer_step_post_hook(run_eagerly(self._after_update)):
            for position in self._start():
                self._begin_iteration(position)
                with self._checks.iteration(position):
                    yield self._context.progress.in_schedule(position)
                    if self._watch is not None:
                        self._watch.end_iteration()
                self._end_iteration(position)
        self.has_ended = True
        self._context.cleanup.close()
        if self.services is None or not self.services.is_complete:
            raise LoopStopped
        self._checks.end()
        if self._context.run.train.monitor is None:  # a straggler has skipped the last positions
            self._optimizers.advance(self._context.progress.in_schedule(self.state.steps - 1))
        if self._replication is not None:
            self._replication.detach()

    def _begin_iteration(self, position: int) -> None:
        if isinstance(self.state, ReplicatedLoopState):
            self.state.announce_step(position)
        self.state.profile.begin()
        self._optimizers.advance(self._context.progress.in_schedule(position))
        self._find_untrained()
        self._context.progress.step, self._context.progress.is_in_iteration = position, True
        for batches in self._context.batches:
            batches.drawn_in_step = 0

    def _after_update(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer in self._optimizers.all:
            self._checks.gradients.has_updated = True
            if self._context.run.train.grad_accum_steps > 1 and not self._context.progress.uses_micro_batches:
                raise UserError(
                    f"got train.grad_accum_steps={self._context.run.train.grad_accum_steps} for a loop that does not"
                    " accumulate, expected its backward pass in `for weight in worker.micro_batches():`; add that, or"
                    " remove the key"
                )
            if self.gradient_sync is not None:
                self.gradient_sync.check_update(optimizer)
        elif not self._is_evaluating:
            self._optimizers.check_foreign(optimizer, self.state.iterations)

    def _end_iteration(self, position: int) -> None:
        context, progress = self._context, self._context.progress
        self.state.iterations += 1
        progress.last_position, progress.is_in_iteration = max(position, progress.last_position), False
        if self.state.data_wait is not None:
            self.state.data_wait.end_step()
        self._optimizers.check_schedulers()
        if self._watch is not None and not self._has_own_collectives and self._watch.count_own_collectives():
            self._report_own_collectives()
        if self.state.iterations == 1 and self.exchange is not None and context.job.local_rank == 0:
            is_counted = context.batches and (
                progress.uses_epochs or context.run.train.sampling in ("once", "distributed")
            )
            context.directory.update_env_file(
                samples_per_step=self.state.samples_per_step,
                steps_per_epoch=context.batches[0].steps_per_epoch if is_counted else None,
                reads_world_size=progress.uses_world_size,
                can_multiply_batches=bool(context.batches) and all(one.position is None for one in context.batches),
                uses_epochs=progress.uses_epochs,
                untrained_modules=list(untrained_modules(self.state.bare_model, self._optimizers.all)),
                uses_micro_batches=progress.uses_micro_batches,
            )
        if self.gradient_sync is None:
            return
        if self._replication is not None:
            self._replication.average_buffers()
        if self.state.iterations.bit_count() == 1 or position + 1 == self.state.steps:
            self._flat.check()
            self.gradient_sync.check_replicas()
        passes = self.gradient_sync.take_passes()
        if isinstance(self.exchange, FullySync):
            self.exchange.reduced_gradients = passes
        if self.exchange is not None and isinstance(self.exchange.job.clock, SimulatedClock):
            self.exchange.job.clock.set_backward_passes(passes)

    def _report_own_collectives(self) -> None:
        self._has_own_collectives = True
        run = self._context.run
        if not get_method_traits(run).steps_together:
            raise UserError(
                f"got a collective with the method {run.exchange.method}, expected none, because it reaches only this"
                " worker's processes; remove it, or use a synchronous method"
            )
        _log.warning(
            "the loop calls collectives of torch.distributed, which sent bytes and simulated time do not count"
        )

    def _run_evaluation(self, evaluate: Callable[..., Any], step: int, *batch: Any) -> Any:
        samples, progress = self.state.samples_per_step, self._context.progress
        self._is_evaluating = True
        called: set[str] = set()
        with contextlib.ExitStack() as checks:
            checks.enter_context(progress.evaluating(step))
            if self._watch is not None:
                checks.enter_context(self._watch.evaluating())
            for name, (module, _) in self._local_modules.items():
                for layer in module.modules():
                    checks.enter_context(layer.register_forward_pre_hook(lambda *_, name=name: called.add(name)))
            metrics = evaluate(*batch)
        self._is_evaluating = False
        for name in called if step not in self._checked_evaluations else ():
            self._checked_evaluations.add(step)
            self._check_local_module(name)
        if self.state.samples_per_step != samples:
            raise UserError(
                "evaluate: got batches from worker.batches, expected a DataLoader, which repeats its samples"
            )
        return metrics

    def _check_local_module(self, name: str) -> None:
        """A constant module, such as a teacher, is the same on all workers, so `evaluate` may use it."""
        module, checksums = self._local_modules[name]
        if _checksums(module) != checksums:
            del self._local_modules[name]
            self._context.job.checks.fail(
                "unexchanged_tensors",
                f"evaluate uses state[{name!r}], which is one worker's own copy and not a consensus; to average it,"
                " leave its parameters unfrozen and attach it, as in worker.attach([model, ema], optimizer)",
            )
