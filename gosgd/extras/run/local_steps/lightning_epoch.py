"""Adapts one epoch of Lightning's Trainer to local steps and load balancing."""

import contextlib
import functools
import math
from collections.abc import Iterator
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from gosgd.extras.run.local_steps.step_mode import Obstacle
from gosgd.extras.run.local_steps.trainer_steps import TrainerSteps, next_multiple, obstacle_in_hooks
from gosgd.extras.run.local_steps.trainings import Trainings
from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.watched_pass import length_of
from gosgd.utils.patches import patched

_STEP_HOOKS = (
    "training_step",
    "optimizer_step",
    "on_train_batch_start",
    "on_train_batch_end",
    "on_before_backward",
    "on_after_backward",
    "on_before_optimizer_step",
)
_NO_BATCH = object()


class _OpenEndedFetcher:
    """Replaces Lightning's data fetcher, which would end the epoch after `len(loader)` batches on every rank."""

    def __init__(self, process: ScriptProcess, fetcher: Any) -> None:
        self._fetcher = fetcher
        self._batches = process.read_through(self._read_ahead(), is_own=True)
        self.fetched = 0
        self.done = False

    def _read_ahead(self) -> Iterator[Any]:
        following = next(self._fetcher.iterator, _NO_BATCH)
        while following is not _NO_BATCH:
            batch, following = following, next(self._fetcher.iterator, _NO_BATCH)
            self.done = following is _NO_BATCH
            yield batch

    def __iter__(self) -> Iterator[Any]:
        iter(self._fetcher)
        return self

    def __next__(self) -> Any:
        return next(self._batches)


class LightningEpoch(TrainerSteps):
    """Makes Lightning's step counters track the global step during one call of `_TrainingEpochLoop.run`."""

    def __init__(self, trainings: Trainings, package: Any, loop: Any, fetcher: Any) -> None:
        self._trainer = trainer = loop.trainer
        self._loop = loop
        self._fetcher = fetcher
        self._accumulation = trainer.accumulate_grad_batches
        self._batches = trainer.num_training_batches
        self._checkpoints = [one for one in trainer.callbacks if isinstance(one, package.callbacks.ModelCheckpoint)]
        completed = loop.batch_progress.current.completed if loop.restarting else 0
        self._resumed_batches = completed if completed < self._batches else 0
        self._is_automatic = trainer.lightning_module.automatic_optimization
        left = self._batches - self._resumed_batches
        steps = math.ceil(left / self._accumulation) if math.isfinite(left) else left
        super().__init__(trainings, trainer.current_epoch, trainer.global_step, steps)
        self._first = self.shown
        self._earlier_batches = loop.batch_progress.total.completed - self._resumed_batches
        self._is_at_event = False
        self._has_advanced = False
        self._validates = loop._should_check_val_fx
        self._obstacle = self._find_obstacle()

    def next_step(self) -> int:
        return super().next_step() if self._is_automatic else 2 * int(self._loop.batch_idx) + 1

    def obstacle(self) -> Obstacle | None:
        return self._obstacle

    def _find_obstacle(self) -> Obstacle | None:
        trainer = self._trainer
        if found := self._obstacle_in_data() or self._obstacle_in_intervals():
            return Obstacle(*found, is_certain=True)
        if not self._is_automatic:
            return Obstacle(
                "the LightningModule uses manual optimization", "use automatic optimization", is_certain=True
            )
        owners = (trainer.lightning_module, *trainer.callbacks)
        hooks = [getattr(owner, name) for owner in owners for name in _STEP_HOOKS if hasattr(owner, name)]
        return obstacle_in_hooks(hooks, {"global_step", "batch_idx", "batch_index"}, "lightning")

    def _obstacle_in_data(self) -> tuple[str, str] | None:
        loader = self._trainer.train_dataloader
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            return "the data is not one DataLoader with a length", "use one"
        if type(self._fetcher).__name__ != "_PrefetchDataFetcher":
            return "the LightningModule iterates over the DataLoader itself", "let training_step take a batch"
        if self._batches != length_of(loader):
            return "the Trainer uses a part of its loader", "remove limit_train_batches"
        if self._resumed_batches and not self._process.ranks.own.generation:
            return "the Trainer resumes inside an epoch", ""
        return None

    def _obstacle_in_intervals(self) -> tuple[str, str] | None:
        trainer = self._trainer
        if trainer._val_check_time_interval or any(one._train_time_interval for one in self._checkpoints):
            return "the Trainer validates or saves at intervals of time", "give them in steps"
        if trainer.enable_validation and trainer.val_check_batch != self._batches:
            if trainer.val_check_batch % self._accumulation:
                return (
                    "validation falls in the middle of gradient accumulation",
                    "make val_check_interval a multiple of accumulate_grad_batches",
                )
            if trainer.check_val_every_n_epoch is None:
                return "val_check_interval counts batches across epochs", "set check_val_every_n_epoch"
        schedulers = [one for one in trainer.lr_scheduler_configs if one.interval == "step"]
        if any(one.frequency > 1 or one.reduce_on_plateau for one in schedulers):
            return "a scheduler does not simply step after every update", "set its frequency to 1"
        return None

    def next_event(self, after: int) -> float:
        trainer = self._trainer
        event = next_multiple(after, (trainer.max_steps, *(one._every_n_train_steps for one in self._checkpoints)))
        if trainer.enable_validation and math.isfinite(trainer.val_check_batch or math.inf):
            start = self._first - self._resumed_batches // self._accumulation
            event = min(event, start + next_multiple(after - start, [trainer.val_check_batch // self._accumulation]))
        return event

    @contextlib.contextmanager
    def following(self) -> Iterator[Any]:
        """Patch Lightning's step-counting methods for the block, and yield the data fetcher to use in this epoch."""
        trainer, loop = self._trainer, self._loop
        batch_size = getattr(trainer.train_dataloader, "batch_size", None) or 0
        if (math.isfinite(self._batches) and (trainer.max_epochs or 0) > 0) or trainer.max_steps > 0:
            self._process.note_plan(trainer.estimated_stepping_batches, batch_size * self._accumulation)
        changes: dict[str, Any] = {
            "update_lr_schedulers": functools.partial(self._after_training_step, loop.update_lr_schedulers),
            "on_advance_end": functools.partial(self._end_step, loop.on_advance_end),
            "_should_check_val_fx": lambda fetcher: (
                (self._is_at_event or not self.by_speed) and self._validates(fetcher)
            ),
            "_broadcast_sigterm_tensor": lambda: None,  # gosgd handles signals
        }
        if self.may_differ:
            self._fetcher = _OpenEndedFetcher(self._process, self._fetcher)
            changes["_num_ready_batches_reached"] = lambda: loop.batch_progress.is_last_batch
        logs = trainer._logger_connector
        log_once = functools.partial(self._log_new_step, logs.update_train_step_metrics)
        with patched("lightning", loop, **changes), patched("lightning", logs, update_train_step_metrics=log_once):
            yield self._fetcher

    def _log_new_step(self, original: Any) -> None:
        if (self._has_advanced or not self.by_speed) and not self._process.ranks.replays:
            original()

    def _after_training_step(self, update_schedulers: Any, interval: str, update_plateau_schedulers: bool) -> None:
        update_schedulers(interval, update_plateau_schedulers)
        if interval != "step" or update_plateau_schedulers:
            return
        loop, trainer = self._loop, self._trainer
        self._is_at_event = False
        if not self.by_speed:
            has_stepped, self.shown = trainer.global_step != self.shown, trainer.global_step
            saves = has_stepped and any(
                self.shown % (one._every_n_train_steps or math.inf) == 0 for one in self._checkpoints
            )
            ends_epoch = loop._is_training_done
            if ends_epoch or saves or self._validates(self._fetcher):
                self._meet_at_batch(ends_epoch)
        elif not loop._should_accumulate():
            self.read_job(loop.batch_progress.is_last_batch)
            self._sync_counters(is_completed=False)

    def _meet_at_batch(self, ends_epoch: bool) -> None:
        if self._is_automatic and not self._loop._should_accumulate():
            self.meet(ends_epoch)
        elif ends_epoch:
            self.meet(ends_epoch=True)
        elif self._trainings.with_ddp is not None:  # `global_step` does not identify the batch here
            self._trainings.meet(self.next_step() + (not self._is_automatic), 0)

    def _sync_counters(self, is_completed: bool) -> None:
        loop, trainer = self._loop, self._trainer
        event = min(self.next_event(self.shown), self.end)
        self._has_advanced = self.advance(trainer.log_every_n_steps)
        self._is_at_event = self._has_advanced and self.shown == event
        loop.automatic_optimization.optim_progress.optimizer.step.total.completed = self.shown
        loop._batches_that_stepped = self.shown - 1  # the step that loggers show
        if self._is_at_event:  # checkpointing and validation also read Lightning's batch counters
            batches = min(self._batches, self._resumed_batches + (self.shown - self._first) * self._accumulation)
            for counts, count in (
                (loop.batch_progress.current, batches),
                (loop.batch_progress.total, self._earlier_batches + batches),
            ):
                counts.ready = counts.started = counts.processed = count
                counts.completed = count - (not is_completed)
            self.meet(ends_epoch=self.shown in (self.end, trainer.max_steps))

    def _end_step(self, original: Any, fetcher: Any) -> None:
        trainer = self._trainer
        while True:
            validates = self._loop._should_check_val_fx(fetcher)
            if validates and trainer.should_stop:
                self.meet(ends_epoch=True)
            original(fetcher)
            if validates:
                self._note_validation()
            if trainer.should_stop or self.shown == trainer.max_steps or not self.is_behind:
                return
            self._sync_counters(is_completed=True)
            for checkpoint in self._checkpoints:
                checkpoint.on_train_batch_end(trainer, trainer.lightning_module, None, None, self._loop.batch_idx)

    def _note_validation(self) -> None:
        """Write the validation metrics that the module has logged to the run directory."""
        trainer = self._trainer
        logged: dict[str, Tensor] = trainer.callback_metrics
        metrics = {name[len("val_") :]: float(value) for name, value in logged.items() if name[:4] in ("val_", "val/")}
        is_final = self.shown == trainer.max_steps or (
            self.shown >= self.end and self.epoch() + 1 == trainer.max_epochs
        )
        self._process.note_evaluation(trainer.global_step, metrics, is_final)
