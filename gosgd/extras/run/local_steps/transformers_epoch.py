"""Adapts one epoch of the transformers Trainer to local steps and load balancing."""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any

from torch import Tensor
from torch.utils.data import IterableDataset

from gosgd.extras.run.local_steps.step_mode import Obstacle
from gosgd.extras.run.local_steps.trainer_steps import TrainerSteps, next_multiple, obstacle_in_hooks
from gosgd.extras.run.local_steps.trainings import Trainings
from gosgd.extras.run.recovery.trainer_records import note_logs, save_checkpoint
from gosgd.utils.patches import patched

_UNBOUNDED = 2**62
_STEP_HOOKS = ("on_step_begin", "on_pre_optimizer_step", "on_optimizer_step", "on_substep_end", "on_step_end")


class _OpenLength(int):
    """A huge epoch length that also compares equal to the number of batches fetched so far.

    With load balancing, a rank's batch count is not known in advance. transformers 5.6 runs the optimizer after an
    incomplete last round of gradient accumulation only if its batch count equals the epoch length.
    """

    fetched = 0

    def __eq__(self, batches: object) -> bool:
        return batches == self.fetched

    __hash__ = int.__hash__


class TransformersEpoch(TrainerSteps):
    """Makes the Trainer's step counter track the global step during one call of `_run_epoch(**given)`."""

    def __init__(self, trainings: Trainings, trainer: Any, given: dict[str, Any]) -> None:
        self._trainer = trainer
        self._accumulation = trainer.args.gradient_accumulation_steps
        self._batches = given["steps_in_epoch"]
        self._steps = given["num_update_steps_per_epoch"]
        self._dataset = getattr(given["train_dataloader"], "dataset", None)
        self._is_prepared = type(given["train_dataloader"]).__name__ == "DataLoaderShard"
        is_resumed = given["epoch"] == given["epochs_trained"] and not trainer.args.ignore_data_skip
        skipped = given["steps_trained_in_current_epoch"] // self._accumulation if is_resumed else 0
        super().__init__(trainings, given["epoch"], trainer.state.global_step, self._steps - skipped)
        self.length = _OpenLength(_UNBOUNDED)
        self.length.fetched = skipped * self._accumulation
        self._obstacle = self._find_obstacle()
        has_callback = any(hasattr(one, "wait_for_consensus") for one in trainer.callback_handler.callbacks)
        self.saves_at_stop = has_callback and trainer.args.save_strategy != "no" and trainings.ranks.group.size == 1
        self._updates_since_log = trainer.state.global_step - trainer._globalstep_last_logged
        self._mean_loss: Tensor | float = 0.0

    def open_lengths(self) -> dict[str, int]:
        """Return `_run_epoch` arguments that remove the step limit, so the epoch lasts until all batches are used."""
        return {"steps_in_epoch": self.length, "num_update_steps_per_epoch": _UNBOUNDED}

    def obstacle(self) -> Obstacle | None:
        return self._obstacle

    def _find_obstacle(self) -> Obstacle | None:
        trainer, args = self._trainer, self._trainer.args
        if isinstance(self._dataset, IterableDataset):
            return Obstacle("the dataset is an IterableDataset", "use a data set with a length", is_certain=True)
        if not self._is_prepared:
            return Obstacle("the Trainer has its own loader", "pass it through accelerator.prepare", is_certain=True)
        if getattr(args, "num_generations", None):
            return Obstacle("the Trainer compares the completions of all ranks", "", is_certain=True)
        if args.include_num_input_tokens_seen not in (False, "no"):
            return Obstacle("the Trainer counts the tokens of each step", "turn include_num_input_tokens_seen off")
        hooks = [getattr(one, name) for one in trainer.callback_handler.callbacks for name in _STEP_HOOKS]
        return obstacle_in_hooks([*hooks, trainer.training_step, trainer.compute_loss], {"global_step"}, "transformers")

    def next_event(self, after: int) -> float:
        args, state = self._trainer.args, self._trainer.state
        evaluates = state.eval_steps if args.eval_strategy == "steps" else 0
        saves = state.save_steps if args.save_strategy == "steps" else 0
        stop = self._trainings.save_at_stop
        return min(next_multiple(after, (evaluates, saves, state.max_steps)), stop.next(after) if stop else math.inf)

    @contextlib.contextmanager
    def following(self) -> Iterator[None]:
        """Patch the Trainer's methods that count steps, log, evaluate and save, for the duration of the block."""
        trainer, handler, args = self._trainer, self._trainer.callback_handler, self._trainer.args
        self._process.note_plan(trainer.state.max_steps, args.per_device_train_batch_size * self._accumulation)
        self._on_step_end = handler.on_step_end
        trainer_patches = {
            "get_batch_samples": functools.partial(self._get_batches, trainer.get_batch_samples),
            "_maybe_log_save_evaluate": functools.partial(self._log_save_evaluate, trainer._maybe_log_save_evaluate),
            "_save_checkpoint": functools.partial(save_checkpoint, self._process, trainer, trainer._save_checkpoint),
        }
        handler_patches = {
            "on_step_end": self._end_step,
            "on_epoch_end": functools.partial(self._end_epoch, handler.on_epoch_end),
            "on_log": functools.partial(note_logs, self._process, handler.on_log),
        }
        with patched("transformers", trainer, **trainer_patches), patched("transformers", handler, **handler_patches):
            yield

    def _get_batches(self, original: Any, *arguments: Any) -> Any:
        batches, items = original(*arguments)
        self.length.fetched += len(batches)
        self._trainer.control.should_epoch_stop |= not batches
        return batches, items

    def _end_step(self, args: Any, state: Any, control: Any, **options: Any) -> Any:
        self._updates_since_log += 1
        if stop := self._trainings.save_at_stop:
            stop.propose(self.shown)
        if not self.by_speed:
            self.shown = self.reached = state.global_step
            return self._report_step_end(moved=True, **options)
        self.read_job(self._trainings.is_at_last_batch)
        return self._report_step_end(self.advance(), **options)

    def _report_step_end(self, moved: bool, **options: Any) -> Any:
        trainer = self._trainer
        self._set_step(self.shown)
        control = self._on_step_end(trainer.args, trainer.state, trainer.control, **options)
        if not moved:  # the Trainer has already logged, evaluated and saved at this step
            control.should_log = control.should_evaluate = control.should_save = False
        elif stop := self._trainings.save_at_stop:
            control.should_save |= stop.is_at(self.shown)
        control.should_epoch_stop |= self.shown >= self.end
        return control

    def _set_step(self, step: int) -> None:
        batches = (self._steps - (self.end - step)) * self._accumulation
        self._trainer.state.global_step = step
        self._trainer.state.epoch = self.epoch() + min(1.0, batches / self._batches)

    def _end_epoch(self, original: Any, *arguments: Any, **options: Any) -> Any:
        self.meet(ends_epoch=True)
        return original(*arguments, **options)

    def _log_save_evaluate(self, original: Any, loss_sum: Tensor, *arguments: Any, **options: Any) -> None:
        trainer = self._trainer
        log_save_evaluate = functools.partial(original, loss_sum, *arguments, **options)
        while True:
            if self.by_speed:
                self._log_skipped_steps(log_save_evaluate, loss_sum)
            control = trainer.control
            ends_epoch = control.should_epoch_stop or control.should_training_stop
            if self.by_speed and (control.should_log or ends_epoch):
                self._scale_loss(loss_sum)
            if ends_epoch or control.should_evaluate or control.should_save:
                self.meet(ends_epoch)
            if control.should_log:
                self._updates_since_log = 0
            log_save_evaluate()
            if stop := self._trainings.save_at_stop:
                stop.passed(self.shown)
            if trainer.control.should_training_stop or not self.is_behind:
                return
            trainer.control = self._report_step_end(self.advance())

    def _log_skipped_steps(self, log: Callable[[], None], loss_sum: Tensor) -> None:
        """Log at each logging step that the counter skipped. Ranks average their losses, so all must log alike."""
        trainer, control = self._trainer, self._trainer.control
        every = trainer.state.logging_steps if trainer.args.logging_strategy == "steps" else 0
        while (step := next_multiple(trainer._globalstep_last_logged, [every])) < self.shown:
            self._set_step(int(step))
            self._scale_loss(loss_sum)
            self._updates_since_log = 0
            trainer.control = type(control)(should_log=True)
            log()
        trainer.control = control
        self._set_step(self.shown)

    def _scale_loss(self, loss_sum: Tensor) -> None:
        """Rescale this rank's loss sum, because the Trainer divides it by the global steps since the last log."""
        steps = self._trainer.state.global_step - self._trainer._globalstep_last_logged
        if self._updates_since_log:
            self._mean_loss = loss_sum / self._updates_since_log
        loss_sum.zero_().add_(self._mean_loss * steps)
        self._updates_since_log = steps
