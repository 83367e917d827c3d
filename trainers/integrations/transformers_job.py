"""Lets `transformers.Trainer` follow the job: its `global_step` is the step of the job, not that of one worker."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from functools import partial
from typing import Any

from accelerate.data_loader import DataLoaderAdapter, DataLoaderDispatcher
from accelerate.utils import send_to_device
from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import IterableDataset
from transformers import DefaultFlowCallback, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState
from typing_extensions import Self

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.patches import patched
from gosgd.gossip.methods import Exchange
from gosgd.trainers.integrations.callback_base import IndependentTraining, job_size
from gosgd.trainers.integrations.trl_checks import completions_at_once
from gosgd.trainers.scripts.accelerate_setup import set_index
from gosgd.trainers.scripts.evaluation_history import EvaluationHistory
from gosgd.trainers.scripts.job_clock import JobClock, Tick
from gosgd.trainers.scripts.job_loader import JobLoader
from gosgd.trainers.scripts.script_worker import ScriptWorker

_HISTORY = ("best_metric", "best_global_step", "best_model_checkpoint", "log_history")
"""Attributes of `TrainerState` that evaluations change."""
_TIMINGS = ("runtime", "per_second", "preparation_time")


class _WithoutStep:
    """A scheduler whose `step` does nothing, because the steps of the job move it."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler

    def step(self) -> None:
        """Do nothing."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scheduler, name)


def _placement(prepared: Any) -> Callable[[Any], Any] | None:
    """Return the function with which a loader of Accelerate moves batches. The Trainer itself moves only tensors."""
    device = prepared.state.device if isinstance(prepared, DataLoaderDispatcher) else prepared.device
    return None if device is None else partial(send_to_device, device=device, non_blocking=prepared._non_blocking)


class JobCallback(TrainerCallback):
    """Drives one training of a Trainer that sees a single process. It is a context manager around `trainer.train()`.

    The Trainer gets a loader without end, and this callback decides when to log, evaluate, save and stop.

    Args:
        gossip: joins and leaves the job.
        trainer: the user's Trainer.
        is_divided: returns whether a data set may ask torch.distributed for its part.

    Attributes:
        has_process_group: whether the workers can communicate through torch.distributed after the training.
    """

    _exchange: Exchange
    _clock: JobClock
    _loader: JobLoader

    def __init__(self, gossip: IndependentTraining, trainer: Any, is_divided: Callable[[Any], bool]) -> None:
        self._is_divided = is_divided
        self._gossip = gossip
        self._trainer = trainer
        self._changes = contextlib.ExitStack()
        self._steps_since_log = 0
        self._has_left = False
        self.has_process_group = False

    def __enter__(self) -> Self:
        trainer = self._trainer
        self._build_loader = trainer.get_train_dataloader
        self._log_save_evaluate = trainer._maybe_log_save_evaluate
        self._change(
            trainer,
            get_train_dataloader=self._endless_loader,
            _maybe_log_save_evaluate=self._log_save_evaluate_consensus,
            _load_rng_state=lambda checkpoint: None,  # all workers would get that of the one that has saved
        )
        self._change(trainer.args, ignore_data_skip=True, dataloader_persistent_workers=False)
        if completions := completions_at_once(trainer.args):
            self._change(trainer.args, generation_batch_size=completions)
        # This callback corrects the decisions of the default one, before any other sees them.
        callbacks = trainer.callback_handler.callbacks
        defaults = [index for index, one in enumerate(callbacks) if isinstance(one, DefaultFlowCallback)]
        callbacks.insert(max(defaults, default=-1) + 1, self)
        self._changes.callback(trainer.remove_callback, self)
        return self

    def __exit__(self, *exception: object) -> None:
        self._changes.close()
        self._gossip.abandon()

    def _change(self, target: object, **attributes: Any) -> None:
        self._changes.enter_context(patched("transformers", target, **attributes))

    # ---- start

    def _endless_loader(self) -> JobLoader:
        """Return the loader of this worker, and give the Trainer the number of steps that it would have with DDP."""
        args = self._trainer.args
        loader = self._build_loader()
        is_prepared = isinstance(loader, DataLoaderAdapter)
        move = _placement(loader) if is_prepared else None
        if is_prepared:
            loader = loader.base_dataloader
        # As with DDP, a stream in a loader of the user's own has to divide itself.
        divides = is_prepared or not isinstance(getattr(loader, "dataset", None), IterableDataset)
        repeats = getattr(args, "num_iterations", 1) * args.steps_per_generation if completions_at_once(args) else 1
        seed = args.seed if args.data_seed is None else args.data_seed
        self._loader = JobLoader(loader, job_size(), args.gradient_accumulation_steps, seed, divides, repeats, move)
        self._changes.callback(self._loader.close)
        if args.max_steps <= 0:
            if self._loader.epoch_steps is None:
                raise UserError(
                    "got a data set without length and no max_steps, expected TrainingArguments(max_steps=)"
                )
            self._change(args, max_steps=math.ceil(args.num_train_epochs * self._loader.epoch_steps))
        return self._loader

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the job, and move the Trainer to its position."""
        gossip, trainer = self._gossip, self._trainer
        gossip.join(objects["model"], [objects["optimizer"].optimizer], state.global_step, self._is_divided)
        assert gossip.exchange is not None
        self._exchange = exchange = gossip.exchange
        set_index(0)  # any worker may have to save; `state.is_world_process_zero` stays true on one
        intervals = {
            "epoch": self._loader.epoch_steps or 0,
            "evaluation": state.eval_steps if args.eval_strategy == "steps" else 0,
            "checkpoint": state.save_steps if args.save_strategy == "steps" else 0,
        }
        self._clock = JobClock(exchange, state.max_steps, intervals, gossip.stop == "total")
        self._history = EvaluationHistory(exchange.job.directory.path)
        self._scheduler = trainer.lr_scheduler
        self._scheduler_step = state.global_step
        self._follows_metric = (
            isinstance(self._scheduler, ReduceLROnPlateau) or "Greedy" in type(self._scheduler).__name__
        )
        if not self._follows_metric:
            self._change(trainer, lr_scheduler=_WithoutStep(self._scheduler))
        if args.eval_on_start and (exchange.me.generation or not exchange.evaluates()):
            self._change(args, eval_on_start=False)
        if self._loader.epoch_steps:
            state.num_train_epochs = math.ceil(state.max_steps / self._loader.epoch_steps)
        self._read_history()
        self._move_to(self._clock.tick, state)
        self._logged_step = state.global_step
        if not self._clock.tick.is_last:
            self._loader.begin(exchange, gossip.stop == "total")
        if ScriptWorker.current is not None:
            samples = args.per_device_train_batch_size * args.gradient_accumulation_steps
            ScriptWorker.current.records.announce(state.max_steps, samples)

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Count the loss from the present step, which is not 0 in a restarted worker."""
        if not self._steps_since_log:
            self._trainer._globalstep_last_logged = state.global_step

    # ---- steps

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Move the Trainer to the step of the job, and decide what it does there."""
        self._steps_since_log += 1
        self._read_history()
        tick = self._clock.advance(self._history.step)
        self._move_to(tick, state)
        ends_epoch = "epoch" in tick.events or self._loader.ends_pass
        completes = tick.is_last and self._clock.is_complete

        def is_due(strategy: str, event: bool) -> bool:
            return (strategy == "steps" and event) or (strategy == "epoch" and (ends_epoch or completes))

        every = state.logging_steps or 1
        is_first = args.logging_first_step and not self._logged_step and tick.step > 0
        control.should_log = is_first or is_due(args.logging_strategy, tick.step // every > self._logged_step // every)
        has_begun = args.eval_delay <= (tick.step if args.eval_strategy == "steps" else state.epoch or 0)
        control.should_evaluate = has_begun and is_due(args.eval_strategy, "evaluation" in tick.events or completes)
        control.should_save = is_due(args.save_strategy, "checkpoint" in tick.events or completes)
        control.should_epoch_stop = ends_epoch
        control.should_training_stop = tick.is_last
        if control.should_log:
            self._logged_step = tick.step

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Cancel the default events, which `on_step_end` has caused if an epoch of the job has ended."""
        control.should_log = False
        control.should_evaluate = False
        control.should_save = False

    def _move_to(self, tick: Tick, state: TrainerState) -> None:
        state.global_step = tick.step
        state.epoch = tick.step / (self._loader.epoch_steps or state.max_steps)
        while self._scheduler_step < self._clock.reached and not self._follows_metric:
            self._scheduler.step()
            self._scheduler_step += 1

    def _log_save_evaluate_consensus(self, loss_sum: Tensor, *arguments: Any, **options: Any) -> None:
        """Let the Trainer log, and on one worker evaluate and save the consensus model."""
        control = self._trainer.control
        self._scale_loss(loss_sum)
        if control.should_training_stop:
            self._leave()
        tick = self._clock.tick
        if self._has_left:
            is_chosen = self._exchange.holds_consensus
        else:  # a callback of the user may also ask for an evaluation
            is_chosen = tick.evaluates if tick.events else self._exchange.evaluates()
        is_due = control.should_evaluate or control.should_save
        if is_due and not (is_chosen and (self._has_left or self._exchange.check_weights())):
            control.should_evaluate = False
            control.should_save = False
        uses_model = control.should_evaluate or control.should_save
        with self._exchange.consensus_weights() if uses_model and not self._has_left else contextlib.nullcontext():
            self._log_save_evaluate(loss_sum, *arguments, **options)
        if uses_model:
            self._write_history()
        if self._trainer.control.should_training_stop:  # before the Trainer loads the best model
            self._leave()

    def _scale_loss(self, loss_sum: Tensor) -> None:
        """Turn the sum over local steps into one over steps of the job, by which the Trainer divides it."""
        trainer = self._trainer
        job_steps = trainer.state.global_step - trainer._globalstep_last_logged
        is_read = trainer.control.should_log or trainer.control.should_training_stop
        if is_read and job_steps > 0 and self._steps_since_log:
            loss_sum.mul_(job_steps / self._steps_since_log)
            self._steps_since_log = 0

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any) -> None:
        """Copy the loss to the metrics of the run directory."""
        logs = objects.get("logs") or {}
        if ScriptWorker.current is not None and "loss" in logs:
            ScriptWorker.current.records.note(
                **{name: logs[name] for name in ("loss", "learning_rate") if name in logs}
            )

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Copy the figures to the metrics of the run directory."""
        if ScriptWorker.current is not None:
            figures = {
                name.removeprefix("eval_"): value
                for name, value in objects["metrics"].items()
                if name.startswith("eval_") and isinstance(value, int | float) and not name.endswith(_TIMINGS)
            }
            is_final = self._has_left and not args.load_best_model_at_end
            ScriptWorker.current.records.write_evaluation(state.global_step, figures, is_final)

    # ---- what evaluations have found

    def _stateful_callbacks(self) -> list[Any]:
        return [one for one in self._trainer.callback_handler.callbacks if isinstance(one, ExportableState)]

    def _write_history(self) -> None:
        history: dict[str, Any] = {
            "state": {name: getattr(self._trainer.state, name) for name in _HISTORY},
            "callbacks": [callback.state()["attributes"] for callback in self._stateful_callbacks()],
        }
        if self._follows_metric:
            history["scheduler"] = self._scheduler.state_dict()
            history["rates"] = [group["lr"] for group in self._trainer.optimizer.param_groups]
        self._history.write(self._trainer.state.global_step, history)

    def _read_history(self) -> None:
        history = self._history.read_news(self._trainer.args.device)
        if history is None:
            return
        vars(self._trainer.state).update(history["state"])
        for callback, attributes in zip(self._stateful_callbacks(), history["callbacks"], strict=False):
            vars(callback).update(attributes)
        if self._follows_metric:
            self._scheduler.load_state_dict(history["scheduler"])
            for group, rate in zip(self._trainer.optimizer.param_groups, history["rates"], strict=True):
                group["lr"] = rate

    # ---- end

    def _leave(self) -> None:
        """Wait for the final consensus. The worker that holds it evaluates and saves it, and loads the best model."""
        if self._has_left:
            return
        self._has_left = True
        self._loader.close()
        holds_consensus = self._gossip.wait_for_consensus()
        self._read_history()
        if not holds_consensus:
            set_index(1)
            self._change(self._trainer, _load_best_model=lambda: None)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Give the final model to all workers."""
        self._leave()
        self.has_process_group = self._gossip.leave()
        self._read_history()
