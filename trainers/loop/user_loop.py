"""What a user's loop needs beyond the built-in trainer's: any modules and optimizers, and checks for its mistakes."""

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, cast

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
from gosgd.trainers.config import RunConfig, get_method_options, get_method_traits
from gosgd.trainers.local_step.components import rebuild_from_checkpoints
from gosgd.trainers.local_step.regularizer_setup import exchanged_modules
from gosgd.trainers.loop.attached import AttachedLoop
from gosgd.trainers.loop.batches import LoopBatches
from gosgd.trainers.loop.checks import LoopChecks
from gosgd.trainers.loop.collective_watch import CollectiveWatch
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.evaluator import DeriveMetrics, LoopEvaluator, check_arguments
from gosgd.trainers.loop.gradient_sync import GradientSync
from gosgd.trainers.loop.optimizers import LoopOptimizers, trained_ids, untrained_modules
from gosgd.trainers.loop.state import LoopTrainingState, ReplicatedLoopState
from gosgd.trainers.worker.services import WorkerServices
from gosgd.utils.errors import UserError
from gosgd.utils.secret_options import mask_secrets

_log = logging.getLogger("gosgd")
_AVERAGES_PASSES_SINCE = 13
"""The first version of the run directory whose loops regularize more than the last forward pass."""
_CHECKS_PRECISION_SINCE = 14
"""The first version of the run directory whose loops stop for 16-bit weights."""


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


class UserLoop(AttachedLoop):
    state: LoopTrainingState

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
        run = context.run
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
        self._names = list(named)
        model = next(iter(named.values())) if len(named) == 1 else nn.ModuleDict(named)
        regularizers = [module for module in tree_leaves(modules) if isinstance(module, Regularizer)]
        if context.directory.first_version() < _AVERAGES_PASSES_SINCE:
            for regularizer in regularizers:
                regularizer.count_only_last_pass()
        self._modules = nn.ModuleList([model, *regularizers])
        self._attached_modules = tree_leaves(modules)
        if run.train.init_from is not None and not context.is_solo:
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
        if context.directory.first_version() >= _CHECKS_PRECISION_SINCE:
            check_optimizer_precision(self._optimizers.all, context.job.checks)
        state_class = LoopTrainingState if run.train.replicate == 1 else ReplicatedLoopState
        batches = cast(Sequence[LoopBatches], context.batches)
        state = state_class(model, regularizers, self._optimizers, objects, batches, context.progress, context.device)
        super().__init__(context, state, None)
        self._parameter_groups = 0
        self._watch: CollectiveWatch | None = None
        self._iteration_checks = contextlib.ExitStack()

    # ---- setup

    def connect(self, modules: Any) -> Any:
        context = self._context
        if dist.is_initialized() and not context.has_group:
            raise UserError("got a process group, expected gosgd to create it; remove init_process_group from the loop")
        # The group exists from the start, so that it does not matter which of the processes ask for it later.
        worker_group = context.group if context.run.train.replicate > 1 else None
        wrapped = super().connect(modules)
        if dist.is_initialized():
            self._watch = CollectiveWatch(self._sync.group if self._sync else None, worker_group, context.abort)
            context.cleanup.callback(self._watch.stopped.set)
        return wrapped

    def _wrap(self, modules: Any) -> Any:
        exchange, workers, self._flat = self.exchange, self._context.job.workers, self._assembly.flat
        if isinstance(exchange, GoSGD):  # a loop such as SAM changes the weights before the optimizer does
            exchange.expect_other_writers()
        if self._replication is None and isinstance(exchange, Collective) and workers > 1:
            # On the default group, a stray collective of the user would be matched with one of ours.
            exchange.join_group()
            exchange.group = Shard().group_with_replicas(workers)
        self._sync = sync = self._create_gradient_sync()
        if sync is None:
            return modules
        self.micro_batches.wrappers = sync.wrappers
        return tree_map(partial(self._wrap_module, sync), modules)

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

    def _wrap_module(self, sync: GradientSync, module: nn.Module) -> nn.Module:
        if isinstance(module, Regularizer):
            return module
        if type(module) is nn.ModuleDict:
            return nn.ModuleDict({name: self._wrap_module(sync, child) for name, child in module.items()})
        if type(module) is nn.ModuleList:
            return nn.ModuleList(self._wrap_module(sync, child) for child in module)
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

    def _prepare(self) -> None:
        context, run, progress = self._context, self._context.run, self._context.progress
        assert run.loop is not None
        self._optimizers.settings = repr((progress.schedule_steps, sorted(mask_secrets(run.loop.options()).items())))
        if self._optimizers.epoch_schedulers:
            self._optimizers.steps_per_epoch = int(progress.steps_per_epoch)
            self._optimizers.settings += f" in epochs of {progress.steps_per_epoch}"
        if run.train.sampling not in ("once", "independent") and not context.batches:
            raise UserError("got train.sampling for a loop without worker.batches, expected no such key; remove it")
        if get_method_traits(run).divides_batches and len(context.batches) != 1:
            raise UserError(
                f"got {len(context.batches)} calls of worker.batches with balanced_sync, expected one, whose batches it"
                " divides among the workers; use fully_sync"
            )
        self._find_untrained()
        self.state.own_schedulers = self._optimizers.find_own_schedulers()
        super()._prepare()
        shard, modules = self.state.shard, self._attached_modules
        self._checks = LoopChecks(context, self.exchange, self._flat, shard, self.state, modules)
        if self._watch is not None:
            self._watch.end_iteration()

    def create_evaluator(self) -> LoopEvaluator:
        """Call this once all calls of `worker.batches` are known."""
        arguments = self._names, self._evaluate, self._eval_data, self._derived_metrics
        return LoopEvaluator(self._context, self.state.bare_model, self._modules, *arguments)

    def _start_services(self, run: RunConfig) -> WorkerServices:
        self.evaluator = self.create_evaluator()
        if self.state.epoch_steps and self._evaluate and not run.run.eval_every:
            run = run.model_copy(update={"run": run.run.model_copy(update={"eval_every": self.state.epoch_steps})})
            if self._context.job.local_rank == 0:
                self._context.directory.update_env_file(eval_every=run.run.eval_every)
        return super()._start_services(run)

    # ---- steps

    def steps(self) -> Iterator[int]:
        with register_optimizer_step_post_hook(run_eagerly(self._after_update)), self._iteration_checks:
            yield from super().steps()
        self._checks.end()
        if self._context.run.train.monitor is None:  # a straggler has skipped the last positions
            self._optimizers.advance(self._context.progress.in_schedule(self.state.steps - 1))

    def begin_iteration(self, position: int) -> None:
        super().begin_iteration(position)
        self._find_untrained()
        for batches in self.state.batches:
            batches.drawn_in_step = 0
        self._iteration_checks.enter_context(self._checks.iteration())

    def _move_to(self, position: int) -> None:
        self._optimizers.advance(self._context.progress.in_schedule(position))
        super()._move_to(position)

    def _after_update(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer in self._optimizers.all:
            self._checks.gradients.has_updated = True
            self._check_accumulation()
            if self._sync is not None:
                self._sync.check_update(optimizer)
        elif not self._is_evaluating:
            self._optimizers.check_foreign(optimizer, self.state.iterations)

    def _check_accumulation(self) -> None:
        count, is_balanced = self._context.run.train.grad_accum_steps, self.state.balanced is not None
        if (count > 1 or is_balanced) and not self._context.progress.uses_micro_batches:
            raise UserError(
                f"got {'balanced_sync' if is_balanced else f'train.grad_accum_steps={count}'} for a loop that does not"
                " accumulate, expected its backward pass in `for weight in worker.micro_batches():`; add that, or"
                f" {'use fully_sync' if is_balanced else 'remove the key'}"
            )

    def end_iteration(self) -> None:
        context, progress = self._context, self._context.progress
        if self._watch is not None:
            self._watch.end_iteration()
        self._iteration_checks.close()
        super().end_iteration()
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
                can_multiply_batches=bool(context.batches) and all(one.position is None for one in self.state.batches),
                uses_epochs=progress.uses_epochs,
                untrained_modules=list(untrained_modules(self.state.bare_model, self._optimizers.all)),
                uses_micro_batches=progress.uses_micro_batches,
            )
        if self._sync is None:
            return
        if self.state.iterations.bit_count() == 1 or progress.step + 1 == self.state.steps:
            self._flat.check()
            self._sync.check_replicas()
        passes = self._sync.take_passes()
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
        samples, progress = [one.samples for one in self.state.batches], self._context.progress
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
        if [one.samples for one in self.state.batches] != samples:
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
