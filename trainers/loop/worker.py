"""`gosgd.Worker`, which a user's training loop gets as its first argument."""

import contextlib
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any, cast

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from gosgd.configs.user_code_location import calling_line, raised_in_user_code
from gosgd.configs.user_components import import_object
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.config import RunConfig, get_method_traits
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.data.training_digest import training_digest
from gosgd.trainers.local_step.device_and_threads import choose_device
from gosgd.trainers.loop.attached import AttachedLoop, LoopStopped
from gosgd.trainers.loop.batch_checks import infer_per_process
from gosgd.trainers.loop.batches import BatchOptions, LoopBatches, as_loader, given_batch_size
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.user_state import as_stateful
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.shared_batches import check_same_training_set, check_stream, gather_epoch_lengths
from gosgd.trainers.torch_settings.rng_state import seed_all
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_PROCESS_GROUP_ERRORS = re.compile("[Dd]efault process group|env:// rendezvous")


class Worker:
    """The first argument of a `loop` function. It exchanges, logs, evaluates and checkpoints between the steps.

    Attributes:
        is_main: whether `global_rank` is 0.
        device: where the model belongs.
        seed: the job's seed, which is the same on all workers.
        run_dir: this run's folder, also in a sweep.
    """

    def __init__(self, context: LoopContext) -> None:
        self._shard = context.job.shard or Shard()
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

    @cached_property
    def total_steps(self) -> int:
        """The length of the learning rate schedule. With `train.epochs`, it is known after `batches`."""
        return self._context.progress.schedule_steps

    @property
    def steps_per_epoch(self) -> int:
        """The steps in which all workers together draw the first data set of `batches` once."""
        return self._context.progress.steps_per_epoch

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
        given = BatchOptions.of(**{"batches_per_step": run.train.grad_accum_steps} | options)
        if given.per_process is None:
            batch_size = given_batch_size(as_loader("worker.batches", dataset, given), given)
            given = given.model_copy(update={"per_process": infer_per_process(self._context, batch_size)})
        spec = SamplerSpec(job.rank, job.workers, run.seed, 0, run.train.sampling)
        batches = LoopBatches(dataset, given, spec, len(created), self.device, self._shard, run.train.batch_multiplier)
        if batches.position is not None:
            check_stream(job, batches.position, len(created), bool(given.per_process))
        if run.train.epochs and not created and not job.elastic and (steps := batches.steps_per_epoch):
            per_step, needs_all = given.batches_per_step, get_method_traits(run).steps_together
            has_own_shard = isinstance(given.partition, OwnConfig)
            lengths = gather_epoch_lengths(job, steps * per_step, batches.stream, has_own_shard, needs_all)
            batches.steps_per_epoch = round(fmean(lengths) / per_step)
        if (source := batches.shared_source()) is not None:
            check_same_training_set(job, lambda: training_digest(source), len(created))
        created.append(batches)
        return batches

    def attach[Modules](
        self,
        model: Modules,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        evaluate: Callable[..., Mapping[str, Any]] | None = None,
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
        objects = {name: as_stateful(name, value, self.device) for name, value in (state or {}).items()}
        self._loop = AttachedLoop(
            self._context, model, optimizer, schedulers, epoch_schedulers, objects, evaluate, eval_data, derived_metrics
        )
        return cast(Modules, self._loop.wrapped)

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

    def micro_batches(self) -> Iterator[float]:
        """Yield the weight of each of a step's `train.grad_accum_steps` micro-batches. DDP reduces only in the last."""
        self._attached("micro_batches")
        self._context.progress.uses_micro_batches = True
        count = self._context.run.train.grad_accum_steps
        for _ in range(count - 1):
            with self.no_sync():
                yield 1 / count
        yield 1 / count

    def log(self, **values: Any) -> None:
        """Average numbers or scalar tensors until the next line of metrics, without waiting for the device."""
        loop = self._attached("log")
        if loop.has_ended:
            raise UserError(
                "got worker.log() after the last step, expected it in the loop; return results from evaluate"
            )
        loop.state.log(values)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without an all-reduce. As with DDP, enclose the forward and the backward pass."""
        sync = self._attached("no_sync").gradient_sync
        with contextlib.ExitStack() as contexts:
            for wrapper in () if sync is None else sync.wrappers:
                contexts.enter_context(wrapper.no_sync())
            yield

    def _attached(self, method: str) -> AttachedLoop:
        if self._loop is None:
            raise UserError(
                f"got worker.{method}() first, expected `model = worker.attach(model, optimizer)` before it"
            )
        return self._loop


def _release_root_logger() -> None:
    """Move this process's handler to gosgd's logger, because a script's `logging.basicConfig` would do nothing."""
    root = logging.getLogger()
    for handler in root.handlers[:1]:
        root.removeHandler(handler)
        _log.addHandler(handler)
        _log.setLevel(root.level)
        _log.propagate = False
        root.setLevel(logging.WARNING)
        logging.lastResort = handler  # so that the launcher still shows the warnings of libraries


class AfterTrainingError(Exception):
    """The code after a loop has raised an error, which is the cause of this one. A restart would not help."""


class LoopRunner:
    """Calls the function of a `loop` section in this process. `abort` ends the process from another thread."""

    def __init__(
        self, run: RunConfig, directory: RunDirectory, job: Job, resume: bool, abort: Callable[[UserError], None]
    ) -> None:
        self._context = LoopContext(run, directory, job, choose_device(run, job), resume, abort)
        self._worker = Worker(self._context)

    @property
    def steps(self) -> int:
        loop = self._worker._loop
        return 0 if loop is None or loop.exchange is None else loop.exchange.steps

    @property
    def final_checkpoint_failed(self) -> bool:
        loop = self._worker._loop
        return loop is not None and loop.services is not None and loop.services.final_checkpoint_failed

    def work(self) -> bool:
        """Return whether the training is complete."""
        with contextlib.suppress(LoopStopped), self._context.cleanup:
            self._call_function()
            loop = self._worker._loop
            if loop is None or not loop.has_started:
                raise UserError(
                    "the loop's function has returned without training, expected `model = worker.attach(model,"
                    " optimizer)` and `for step in worker.steps():`"
                )
            if not loop.has_ended:
                raise UserError(
                    f"worker {self._worker.rank} has left its loop after {self.steps} steps, expected worker.steps() to"
                    " end it; remove the `break` or `return`, and set train.steps, or train.monitor for early stopping"
                )
            return True
        return False

    def _call_function(self) -> None:
        run = self._context.run
        assert run.loop is not None
        _release_root_logger()
        seed_all(0)  # the import may draw random numbers
        function = import_object(run.loop.path)
        seed_all(run.seed)
        try:
            function(self._worker, **run.loop.options())
        except SystemExit as end:
            if not raised_in_user_code(end):  # a stop signal
                raise
            if end.code:
                raise UserError(
                    f"got sys.exit({end.code!r}) from the loop's function{calling_line(end)}, expected it to return; if"
                    " it parses the command line, remove parse_args(), and make its options arguments of the function"
                ) from end
        except Exception as error:
            if self._worker._loop is not None and self._worker._loop.has_ended:
                raise AfterTrainingError("the training is complete, but the code after the loop has failed") from error
            if isinstance(error, ValueError) and _PROCESS_GROUP_ERRORS.search(str(error)):
                raise UserError(
                    f"got a call of torch.distributed{calling_line(error)}, expected none: gosgd creates a process"
                    " group in worker.attach, and only for several synchronous workers; remove init_process_group and"
                    " collectives, and use worker.global_rank, worker.world_size, worker.batches and worker.log"
                ) from error
            raise
