"""Lets Lightning's Trainer follow the job: its `global_step` and its epochs are those of the job."""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Iterator
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.data import IterableDataset

from gosgd.configs.support.atomic_files import publish_once
from gosgd.configs.support.patches import patched
from gosgd.gossip.methods import Exchange
from gosgd.trainers.integrations.callback_base import IndependentTraining, job_size
from gosgd.trainers.integrations.lightning_packages import package_of
from gosgd.trainers.scripts.evaluation_history import EvaluationHistory
from gosgd.trainers.scripts.job_clock import JobClock, Tick
from gosgd.trainers.scripts.job_loader import JobLoader
from gosgd.trainers.scripts.script_worker import ScriptWorker


class _EndlessBatches:
    """Takes the place of Lightning's data fetcher, which would end an epoch after the batches of one worker."""

    done = False
    fetched = 0

    def __init__(self, loaders: Any) -> None:
        self._loaders = loaders

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> tuple[Any, int, int]:
        return tree_map(lambda loader: next(iter(loader)), self._loaders), 0, 0


class JobFit:
    """Drives one `trainer.fit()`, in which the Trainer gets batches without end and is told when an epoch is over.

    Args:
        gossip: joins and leaves the job.
        trainer: the user's Trainer.
    """

    _exchange: Exchange
    _clock: JobClock

    def __init__(self, gossip: IndependentTraining, trainer: Any) -> None:
        self._gossip = gossip
        self._trainer = trainer
        self._epoch_loop = trainer.fit_loop.epoch_loop
        callbacks = package_of(trainer).callbacks
        self._checkpoints = [one for one in trainer.callbacks if isinstance(one, callbacks.ModelCheckpoint)]
        self._stoppers = [one for one in trainer.callbacks if isinstance(one, callbacks.EarlyStopping)]
        self._changes = contextlib.ExitStack()
        self._consensus = contextlib.ExitStack()
        self._loaders: Any = None
        self._epoch_steps: int | None = None
        self._tick = Tick(0)
        self._ends_epoch = False
        self._validates = False
        self._is_chosen = False  # to evaluate and save now
        self._has_left = False
        self._divides = trainer._accelerator_connector.use_distributed_sampler
        self._change(trainer._accelerator_connector, use_distributed_sampler=False)  # one worker validates all data
        self._set_up_data = trainer.fit_loop.setup_data
        self._change(trainer.fit_loop, setup_data=self._divide_data)

    def _change(self, target: object, **attributes: Any) -> None:
        self._changes.enter_context(patched("lightning", target, **attributes))

    def close(self) -> None:
        """Give the Trainer its own methods back."""
        self._consensus.close()
        self._close_loaders()
        self._changes.close()

    # ---- data

    def _divide_data(self) -> None:
        """Let Lightning build its loaders, and give it the length of an epoch that it would have with DDP."""
        trainer, fit_loop = self._trainer, self._trainer.fit_loop
        before = fit_loop._combined_loader
        self._set_up_data()
        if fit_loop._combined_loader is None or (fit_loop._combined_loader is before and self._loaders is not None):
            return
        fit_loop._combined_loader._iterator.reset()  # ends the loader processes that Lightning has started
        self._close_loaders()
        self._loaders = tree_map(self._job_loader, trainer.train_dataloader)
        lengths = [loader.epoch_steps for loader in tree_leaves(self._loaders)]
        limit = trainer.limit_train_batches
        steps = (
            math.inf if None in lengths else (min if fit_loop._combined_loader._mode == "min_size" else max)(lengths)
        )
        batches = steps * trainer.accumulate_grad_batches
        fit_loop.max_batches = min(batches, limit) if isinstance(limit, int) else batches * limit
        if math.isfinite(fit_loop.max_batches):
            fit_loop.max_batches = max(1, int(fit_loop.max_batches))
            self._epoch_steps = math.ceil(fit_loop.max_batches / trainer.accumulate_grad_batches)
        if hasattr(self, "_clock"):  # the script reloads its data in later epochs
            self._begin_loaders()

    def _job_loader(self, loader: Any) -> JobLoader:
        # As with DDP, a stream has to divide itself.
        divides = self._divides and not isinstance(getattr(loader, "dataset", None), IterableDataset)
        return JobLoader(loader, job_size(), self._trainer.accumulate_grad_batches, 0, divides)

    def _begin_loaders(self) -> None:
        for loader in tree_leaves(self._loaders):
            loader.begin(self._exchange, self._follows_job)

    def _close_loaders(self) -> None:
        for loader in tree_leaves(self._loaders or []):
            loader.close()

    # ---- start

    def begin(self, model: Any) -> None:
        """Join the job, and move the Trainer to its position."""
        trainer, epoch_loop = self._trainer, self._epoch_loop
        self._steps_at_once = 1 if model.automatic_optimization else len(trainer.optimizers)
        first_step = trainer.global_step // self._steps_at_once
        self._gossip.join(model, trainer.optimizers, first_step, lambda dataset: trainer.training)
        assert self._gossip.exchange is not None
        self._exchange = self._gossip.exchange
        length = self._length()
        self._follows_job = self._gossip.stop == "total" and length is not None
        self._clock = JobClock(self._exchange, length, self._intervals(), self._follows_job)
        self._history = EvaluationHistory(self._exchange.job.directory.path)
        self._local_step = self._exchange.steps
        self._scheduled = {"step": first_step, "epoch": trainer.current_epoch}
        self._share_checkpoint_folders()
        run_epoch, update_rates = epoch_loop.run, epoch_loop._update_learning_rates

        def update_plateau_schedulers(interval: str, update_plateau_schedulers: bool) -> None:
            if update_plateau_schedulers and self._is_chosen:
                update_rates(interval, True)

        self._change(
            epoch_loop,
            run=lambda fetcher: run_epoch(_EndlessBatches(self._loaders)),
            _num_ready_batches_reached=lambda: self._ends_epoch or self._ends_pass(),
            _should_check_val_fx=lambda fetcher: self._validates,
            _update_learning_rates=update_plateau_schedulers,
        )
        for checkpoint in self._checkpoints:
            self._only_if_chosen(checkpoint, "_should_skip_saving_checkpoint")
        for stopper in self._stoppers:
            self._only_if_chosen(stopper, "_should_skip_check")
        self._read_history()
        self._tick = self._clock.tick
        self._move_to(self._tick)
        if self._epoch_steps and self._tick.step != first_step:
            self._set_epoch(started=self._tick.step // self._epoch_steps, ended=self._tick.step // self._epoch_steps)
        if self._tick.is_last:
            self._stop()
        else:
            self._begin_loaders()
        if ScriptWorker.current is not None:
            batch_size = getattr(tree_leaves(trainer.train_dataloader)[0], "batch_size", None) or 0
            ScriptWorker.current.records.announce(length or 0, batch_size * trainer.accumulate_grad_batches)

    def _length(self) -> int | None:
        """Return the steps of the training, or None if only the end of a stream or the user decides."""
        trainer = self._trainer
        limits = [] if trainer.max_steps < 0 else [math.ceil(trainer.max_steps / self._steps_at_once)]
        if self._epoch_steps and trainer.max_epochs >= 0:
            limits.append(trainer.max_epochs * self._epoch_steps)
        return min(limits, default=None)

    def _intervals(self) -> dict[str, int]:
        trainer = self._trainer
        intervals = {"epoch": self._epoch_steps or 0}
        every = trainer.val_check_interval
        if isinstance(every, int):
            intervals["validation"] = max(1, every // trainer.accumulate_grad_batches)
        elif isinstance(every, float) and every < 1 and self._epoch_steps:
            intervals["validation"] = max(1, int(self._epoch_steps * every))
        for index, checkpoint in enumerate(self._checkpoints):
            intervals[f"checkpoint {index}"] = checkpoint._every_n_train_steps // self._steps_at_once
        self._validates_in_epoch = "validation" in intervals
        return intervals

    def _share_checkpoint_folders(self) -> None:
        """Use the folders of the first worker. Each logger would choose a `version_N` of its own."""
        directory = self._exchange.job.directory
        for index, checkpoint in enumerate(self._checkpoints):
            draft, shared = directory.file(self._exchange.me, "folder"), directory.path / f"checkpoint-folder-{index}"
            draft.write_text(str(checkpoint.dirpath))
            publish_once(draft, shared)
            checkpoint.dirpath = shared.read_text()

    def _only_if_chosen(self, callback: Any, method: str) -> None:
        skips = getattr(callback, method)
        self._change(callback, **{method: lambda trainer: not self._is_chosen or skips(trainer)})

    # ---- steps

    def _ends_pass(self) -> bool:
        return self._epoch_steps is None and any(loader.ends_pass for loader in tree_leaves(self._loaders))

    def before_batch(self) -> None:
        """Return to this worker's own weights, after it has evaluated or saved the consensus."""
        self._consensus.close()
        if self._is_chosen:
            self._write_history()
        if not self._has_left:
            self._set_chosen(False)
        self._ends_epoch = False
        self._validates = False

    def before_epoch(self) -> None:
        """Forget the end of the last epoch."""
        self.before_batch()
        for loader in tree_leaves(self._loaders):
            loader.ends_pass = False

    def after_batch(self, outputs: Any) -> None:
        """Move the Trainer to the step of the job, and decide what it does there."""
        exchange, trainer = self._exchange, self._trainer
        if exchange.steps == self._local_step:  # gradients are being accumulated
            return
        self._local_step = exchange.steps
        self._note_figures(outputs)
        self._read_history()
        self._tick = tick = self._clock.advance(self._history.step)
        self._move_to(tick)
        self._ends_epoch = "epoch" in tick.events or self._ends_pass()
        if "epoch" in tick.events and self._epoch_steps:
            self._set_epoch(started=tick.step // self._epoch_steps, ended=tick.step // self._epoch_steps - 1)
        if tick.is_last:
            self._stop()
            self._set_chosen(self._exchange.holds_consensus)
        elif (tick.evaluates or (self._ends_pass() and exchange.evaluates())) and exchange.check_weights():
            self._set_chosen(True)
            self._consensus.enter_context(exchange.consensus_weights())
        is_due = "validation" in tick.events if self._validates_in_epoch else self._ends_epoch
        self._validates = self._is_chosen and is_due and self._epoch_loop._should_check_val_epoch()
        if tick.is_last and not self._clock.is_complete:  # another worker has stopped early
            self._is_chosen = False
        elif tick.is_last and trainer.max_steps >= 0:
            self._ends_epoch = True

    def _note_figures(self, outputs: Any) -> None:
        loss = outputs.get("loss") if isinstance(outputs, dict) else None
        if ScriptWorker.current is not None and isinstance(loss, Tensor) and loss.numel() == 1:
            rate = self._trainer.optimizers[0].param_groups[0]["lr"]
            ScriptWorker.current.records.note(loss=loss, learning_rate=rate)

    def _set_chosen(self, chosen: bool) -> None:
        """Let this worker evaluate and save, or not."""
        self._is_chosen = chosen
        if hasattr(self._trainer.strategy, "is_main"):
            self._trainer.strategy.is_main = chosen or (self._exchange.me.rank == 0 and not self._has_left)

    def _move_to(self, tick: Tick) -> None:
        epoch_loop = self._epoch_loop
        if self._trainer.lightning_module.automatic_optimization:
            epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.completed = tick.step
            self._move_schedulers("step", self._clock.reached)
            is_counted = self._epoch_steps is not None
            ended = self._trainer.current_epoch + self._ends_pass()
            self._move_schedulers("epoch", self._clock.reached // (self._epoch_steps or 1) if is_counted else ended)
        else:
            epoch_loop.manual_optimization.optim_step_progress.total.completed = tick.step * self._steps_at_once
        epoch_loop._batches_that_stepped = max(0, tick.step - 1)  # the step that loggers show

    def _move_schedulers(self, interval: str, position: int) -> None:
        configs = [one for one in self._trainer.lr_scheduler_configs if one.interval == interval]
        for count, config in itertools.product(range(self._scheduled[interval] + 1, position + 1), configs):
            if count % config.frequency == 0 and not config.reduce_on_plateau:
                self._trainer.lightning_module.lr_scheduler_step(config.scheduler, None)
        self._scheduled[interval] = max(position, self._scheduled[interval])

    def _set_epoch(self, started: int, ended: int) -> None:
        progress = self._trainer.fit_loop.epoch_progress
        for counts in (progress.current, progress.total):
            counts.ready = started
            counts.started = started
            counts.processed = ended
            counts.completed = ended

    # ---- what validations have found

    def after_validation(self) -> None:
        """Copy the figures to the metrics of the run directory."""
        trainer = self._trainer
        if ScriptWorker.current is None or not self._validates:
            return
        logged = trainer.fit_loop.epoch_loop.val_loop._results.metrics(on_step=False)["callback"]
        figures = {name.removeprefix("val_"): float(value) for name, value in logged.items() if value.numel() == 1}
        ScriptWorker.current.records.write_evaluation(self._tick.step, figures, self._has_left)

    def _plateau_schedulers(self) -> list[Any]:
        return [one.scheduler for one in self._trainer.lr_scheduler_configs if one.reduce_on_plateau]

    def _write_history(self) -> None:
        schedulers = self._plateau_schedulers()
        history = {
            "states": [one.state_dict() for one in (*self._checkpoints, *self._stoppers, *schedulers)],
            "rates": [[group["lr"] for group in one.optimizer.param_groups] for one in schedulers],
        }
        self._history.write(self._tick.step, history)

    def _read_history(self) -> None:
        history = self._history.read_news(self._trainer.strategy.root_device)
        if history is None:
            return
        schedulers = self._plateau_schedulers()
        for one, state in zip((*self._checkpoints, *self._stoppers, *schedulers), history["states"], strict=True):
            one.load_state_dict(state)
        for scheduler, rates in zip(schedulers, history["rates"], strict=True):
            for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=False):
                group["lr"] = rate

    # ---- end

    def _stop(self) -> None:
        """Wait for the final consensus, and let the Trainer end after the events of this step."""
        self._has_left = True
        self._close_loaders()
        self._gossip.wait_for_consensus()
        self._read_history()
        self._trainer.should_stop = True
        self._change(self._trainer.fit_loop, min_epochs=0)
        self._change(self._epoch_loop, min_steps=None)

    def end(self, own: bool) -> None:
        """Give the final model to all workers. That which holds the consensus saves from now on.

        Args:
            own: whether a callback has put averaged weights into the model, which messages must not replace.
        """
        self.before_batch()
        self._gossip.leave(own)
        self._has_left = True
        self._read_history()
        self._set_chosen(self._exchange.holds_consensus)
