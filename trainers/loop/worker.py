"""`gosgd.Worker`, which every training loop gets as its first argument."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves

from gosgd.regularizers import Regularizer
from gosgd.trainers.config import get_method_traits
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.data.training_digest import training_digest
from gosgd.trainers.local_step.task_batches import TaskBatches
from gosgd.trainers.local_step.trainer_state import ReplicatedTrainerState, TrainerState
from gosgd.trainers.loop.attached import AttachedLoop
from gosgd.trainers.loop.batch_checks import infer_per_process
from gosgd.trainers.loop.batches import BatchOptions, LoopBatches, as_loader, given_batch_size
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.global_batches import GlobalBatches
from gosgd.trainers.loop.state import as_scalar
from gosgd.trainers.loop.user_loop import UserLoop
from gosgd.trainers.loop.user_state import as_stateful
from gosgd.trainers.orthogonal_setup import orthogonalize_if_set
from gosgd.trainers.shared_batches import check_same_training_set, check_stream, gather_epoch_lengths
from gosgd.trainers.worker.evaluator import Evaluator
from gosgd.utils.errors import UserError


class Worker:
    """The first argument of a `loop` function. It exchanges, logs, evaluates and checkpoints between the steps.

    Attributes:
        is_main: whether `global_rank` is 0.
        device: where the model belongs.
        seed: the job's seed, which is the same on all workers.
        run_dir: this run's folder, also in a sweep.
    """

    def __init__(self, context: LoopContext) -> None:
        self._shard = context.shard
        self.is_main: bool = context.job.rank == self._shard.index == 0
        self.device: torch.device = context.device
        self.seed: int = context.run.seed
        self.run_dir: Path = context.directory.path.absolute()
        self._context = context
        self._loop: AttachedLoop | None = None

    @cached_property
    def rank(self) -> int:
        """This worker's rank. The processes of `train.replicate` share it."""
        return self._context.job.rank

    @property
    def global_rank(self) -> int:
        """This process's rank among `world_size`, as under torchrun."""
        return self.rank * self._shard.count + self._shard.index

    @cached_property
    def workers(self) -> int:
        """The initial number of workers."""
        return self._context.job.workers

    @property
    def world_size(self) -> int:
        """The initial number of processes, as under torchrun: `workers` times `train.replicate`."""
        self._context.progress.uses_world_size = True
        return self._context.job.workers * self._shard.count

    @property
    def group(self) -> dist.ProcessGroup | None:
        """The process group of this worker's own processes. Every process of the job must read it, or none."""
        return self._context.group

    @cached_property
    def total_steps(self) -> int:
        """The length of the learning rate schedule. With `train.epochs`, it is known after `batches`."""
        return self._context.progress.schedule_steps

    @property
    def steps_per_epoch(self) -> int:
        """The steps in which all workers together draw the first data set of `batches` once."""
        return round(self._context.progress.steps_per_epoch)

    @property
    def step(self) -> int:
        """The position that `steps` last yielded. In `evaluate`, it is the step that is being evaluated."""
        return self._context.progress.in_schedule(self._context.progress.step)

    @property
    def epoch(self) -> int:
        """The epoch of `step`, from 0."""
        return self.step // self.steps_per_epoch

    def every(self, n: int) -> bool:
        """Return whether this iteration is the first whose position reaches or passes a multiple of `n`, including 0.

        Unlike `step % n == 0`, this is unaffected by positions that repeat or are skipped.
        """
        return self._context.progress.is_due(n)

    def batches(self, dataset: Any, **options: Any) -> Iterator[Any]:
        """Return an endless, resumable iterator over this worker's batches, on its device.

        Args:
            dataset: a `Dataset`, an `IterableDataset` or a `DataLoader`.
            options: `batch_size`, `partition`, `loader_workers`, `train_samples` and `shard`, as in a `data` section.
                `shuffle` is true for a `Dataset`, and follows a `DataLoader`. `batches_per_step` declares how many
                batches a step draws, by default `train.grad_accum_steps`. `per_process` is required with
                `train.replicate`, and says whether the batch size is that of a process or of a worker.
        """
        if self._loop is not None and self._loop.has_started:
            raise UserError("got worker.batches() after worker.steps(), expected it before; the iterator never ends")
        run, job, created = self._context.run, self._context.job, self._context.batches
        if isinstance(dataset, TaskBatches):  # the built-in trainer's `data` section has applied its options
            created.append(dataset)
            return dataset
        given = BatchOptions.of(**{"batches_per_step": run.train.grad_accum_steps} | options)
        if given.per_process is None:
            batch_size = given_batch_size(as_loader("worker.batches", dataset, given), given)
            given = given.model_copy(update={"per_process": infer_per_process(self._context, batch_size)})
        spec = SamplerSpec(job.rank, job.workers, run.seed, 0, run.train.sampling)
        batches: LoopBatches
        if (traits := get_method_traits(run)).divides_batches:
            batches = GlobalBatches(dataset, given, run, job.workers, self.device)
        else:
            multiplier = run.train.batch_multiplier
            batches = LoopBatches(dataset, given, spec, len(created), self.device, self._shard, multiplier)
        created.append(batches)
        if not self._context.is_solo:
            self._compare_with_peers(batches, len(created) - 1, traits.steps_together and not traits.rejoins)
        return batches

    def _compare_with_peers(self, batches: LoopBatches, index: int, needs_all: bool) -> None:
        run, job, given = self._context.run, self._context.job, batches.options
        if batches.position is not None:
            check_stream(job, batches.position, index, bool(given.per_process))
        if run.train.epochs and index == 0 and not job.elastic and (steps := batches.steps_per_epoch):
            per_step, has_own_shard = given.batches_per_step, isinstance(given.partition, OwnConfig)
            lengths = gather_epoch_lengths(job, steps * per_step, batches.stream, has_own_shard, needs_all)
            batches.steps_per_epoch = round(fmean(lengths) / per_step)
        if (source := batches.shared_source()) is not None:
            check_same_training_set(job, lambda: training_digest(source), index)

    def attach[Modules](
        self,
        model: Modules,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        evaluate: Callable[..., Mapping[str, Any]] | Evaluator | None = None,
        eval_data: Any = None,
        derived_metrics: Callable[[dict[str, float]], Mapping[str, Any]] | None = None,
        schedulers: Sequence[LRScheduler] = (),
        epoch_schedulers: Sequence[LRScheduler] = (),
        state: Mapping[str, Any] | None = None,
    ) -> Modules:
        """Register what the loop trains. Return the modules to call, which are wrapped in DDP if the job needs that.

        Args:
            model: a module on `device`, or a list or dictionary of modules and regularizers.
            optimizer: one optimizer or a list.
            evaluate: gets `model` with the consensus weights, in evaluation mode, and returns a dict of numbers.
            eval_data: a `DataLoader` or `Dataset`. With it, `evaluate(model, batch)` returns the means of one batch.
                A value may be a pair of a mean and its count, such as `(loss, tokens)`.
            derived_metrics: gets the means over all batches, and returns additional metrics, such as a perplexity.
            schedulers: `steps` advances them in every step, so the loop must not.
            epoch_schedulers: `steps` advances them once per epoch.
            state: what else to checkpoint, by name: dicts and lists, which are restored in place, random generators,
                and objects with `state_dict` and `load_state_dict`, such as a `GradScaler`.
        """
        if self._loop is not None:
            raise UserError("got a second worker.attach(), expected one; pass all modules and optimizers as lists")
        if not isinstance(state, Mapping | None):
            raise UserError(f'worker.attach: got a {type(state).__name__} as state, expected {{"name": object}}')
        context, objects = self._context, dict(state or {})
        run, leaves = context.run, tree_leaves(model)
        if run.loop is None:  # its checkpoints have their own layout, and it needs no checks for a user's mistakes
            state_class = TrainerState if run.train.replicate == 1 or context.is_solo else ReplicatedTrainerState
            trained = leaves[0], leaves[1:], cast(Optimizer, optimizer)
            trainer_state = state_class(run, *trained, objects, context.batches, self.device)
            loop = AttachedLoop(context, trainer_state, cast(Evaluator | None, evaluate))
        else:
            objects = {name: as_stateful(name, value, self.device) for name, value in objects.items()}
            evaluation = cast(Any, evaluate), eval_data, derived_metrics
            loop = UserLoop(context, model, optimizer, schedulers, epoch_schedulers, objects, *evaluation)
        models = [module for module in leaves if not isinstance(module, Regularizer)]
        orthogonalize_if_set(run.train, models, loop.state.optimizers)
        wrapped = model if context.is_solo else loop.connect(model)
        self._loop = loop
        return cast(Modules, wrapped)

    def steps(self) -> Iterator[int]:
        """Restore the checkpoint, if any, and yield each step's position in the learning rate schedule, from 0.

        With asynchronous workers of unequal speed, a position can repeat or be skipped. After a stop signal, the
        function is left without running the code after the loop.
        """
        loop = self._attached("steps")
        if loop.has_started:
            raise UserError(
                "got a second worker.steps(), expected one loop over all steps; remove the loop over epochs, and use"
                " train.epochs and worker.epoch"
            )
        return loop.steps()

    def micro_batches(self, exchange: bool = False) -> Iterator[float | Tensor]:
        """Yield the weight of each of a step's `train.grad_accum_steps` micro-batches. DDP reduces only in the last.

        With `balanced_sync`, these are this worker's parts of the global batch. There may be any number, or none.

        Args:
            exchange: lets GoSGD change the weights between iterations, which gives a lower loss. Each iteration must
                then contain its whole forward and backward pass, and the loop must not perturb the weights meanwhile.
        """
        self._context.progress.uses_micro_batches = True
        return self._attached("micro_batches").micro_batches.weights(exchange)

    def retry_out_of_memory(self) -> AbstractContextManager[None]:
        """If the enclosed micro-batch runs out of memory, let `balanced_sync` repeat the step in smaller ones."""
        return self._attached("retry_out_of_memory").micro_batches

    def no_sync(self) -> AbstractContextManager[None]:
        """Accumulate gradients without an all-reduce. As with DDP, enclose the forward and the backward pass."""
        return self._attached("no_sync").micro_batches.no_sync()

    def profile(self, name: str) -> AbstractContextManager[object]:
        """Label a part of the step in the trace of `train.profile`."""
        return self._attached("profile").state.profile.range(name)

    def backward(self, loss: Tensor) -> None:
        """Call `loss.backward()`, labelled in the trace of `train.profile`."""
        self._attached("backward").backward(loss)

    def log(self, **values: Any) -> None:
        """Average numbers or scalar tensors until the next line of metrics, without waiting for the device."""
        if (weight := self._attached("log").micro_batches.log_weight) != 1:
            values = {name: weight * as_scalar("worker.log", name, value) for name, value in values.items()}
        self._log("log", values, weight)

    def log_sums(self, sums: Mapping[str, Tensor | float], count: Tensor | float) -> None:
        """Like `log`, for sums over `count` samples or tokens. The line has the means over all of them."""
        self._log("log_sums", sums, count)

    def _log(self, method: str, values: Mapping[str, Any], count: Tensor | float) -> None:
        loop = self._attached(method)
        if loop.has_ended:
            raise UserError(
                f"got worker.{method}() after the last step, expected it in the loop; return results from evaluate"
            )
        loop.state.add_sums(values, count)

    def _attached(self, method: str) -> AttachedLoop:
        if self._loop is None:
            raise UserError(
                f"got worker.{method}() first, expected `model = worker.attach(model, optimizer)` before it"
            )
        return self._loop
