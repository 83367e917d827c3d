"""What gosgd replaces in transformers' Trainer beyond transformers_batches.py, and the private names that it needs."""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import logging
import statistics
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.utils.data import IterableDataset

from gosgd.configs.support.patches import patched, when_imported, wrap
from gosgd.trainers.user_scripts.local_steps.step_mode import Obstacle
from gosgd.trainers.user_scripts.local_steps.trainer_steps import (
    TrainerSteps,
    follow_without_ddp,
    next_multiple,
    obstacle_in_hooks,
)
from gosgd.trainers.user_scripts.patches.accelerate import patch_accelerate
from gosgd.trainers.user_scripts.patches.torch_training import note_sharding
from gosgd.trainers.user_scripts.process import ScriptProcess, in_main_thread
from gosgd.trainers.user_scripts.synchronous.training import Role
from gosgd.trainers.user_scripts.synchronous.transformers_trainer import has_known_step, with_whole_batches

_log = logging.getLogger("gosgd")

_WITHOUT_END = 2**62
_STEP_HOOKS = ("on_step_begin", "on_pre_optimizer_step", "on_optimizer_step", "on_substep_end", "on_step_end")
_HISTORY = ("log_history", "best_metric", "best_global_step")
_NOT_OF_MODEL = ("runtime", "per_second", "preparation_time", "num_tokens")


@functools.cache
def patch_transformers() -> None:
    """Prepare the Trainer, when the script imports it."""
    patch_accelerate()
    when_imported("transformers.trainer", lambda module: _patch_trainer(module.Trainer))
    for name in ("transformers.trainer_utils", "transformers.trainer"):  # the latter may have imported it already
        when_imported(name, _patch_search)


def _patch_search(module: Any) -> None:
    @wrap("transformers", module, "get_last_checkpoint")
    def get_last_checkpoint(original: Any, folder: Any) -> Any:
        """Pass over the folders that the other ranks have made while rank 0, which fills them, was dead."""
        last, process = original(folder), in_main_thread()
        if last is None or process is None or not process.is_continuation:
            return last
        names = [file.parent.name for file in Path(folder).glob("checkpoint-*/trainer_state.json")]
        steps = [int(step) for name in names if (step := name.removeprefix("checkpoint-")).isdigit()]
        return str(Path(folder, f"checkpoint-{max(steps)}")) if steps else None


def _patch_trainer(kind: Any) -> None:
    @wrap("transformers", kind, "train")
    def train(original: Any, trainer: Any, *arguments: Any, **options: Any) -> Any:
        def run() -> Any:
            process = in_main_thread()
            if process is not None and process.ranks.size > 1:
                _check_whole_model(trainer)
            elif process is not None and trainer.accelerator.distributed_type != "MULTI_CPU":  # that has DDP
                follow_without_ddp(process)
            resumes = (arguments[0] if arguments else options.get("resume_from_checkpoint")) is True
            with contextlib.ExitStack() as changes:
                if resumes:
                    changes.enter_context(_with_folders_of_workers(trainer))
                if process is not None and process.balanced is not None and not process.balanced.is_plain:
                    if has_known_step(trainer):
                        changes.enter_context(with_whole_batches(process.balanced, trainer))
                    changes.enter_context(_with_balanced_sync(process, trainer))
                result = original(trainer, *arguments, **options)
            if process is not None:
                process.end_training()
                _check_best_model(trainer)
            return result

        # No event of a callback has the Trainer.
        callbacks = [one for one in trainer.callback_handler.callbacks if hasattr(one, "wait_for_consensus")]
        return callbacks[0].train(trainer, run) if callbacks else run()

    if not hasattr(kind, "_run_epoch"):  # in transformers 4 the loop is one function, which gets equal steps
        return

    @wrap("transformers", kind, "_run_epoch")
    def run_epoch(original: Any, trainer: Any, *arguments: Any, **options: Any) -> None:
        process = in_main_thread()
        if process is None or not process.replaces_ddp:
            return original(trainer, *arguments, **options)  # type: ignore[no-any-return]
        given = inspect.signature(original).bind(trainer, *arguments, **options).arguments
        steps = _EpochOfTrainer(process, trainer, given)
        if steps.may_differ:
            given |= {"steps_in_epoch": steps.length, "num_update_steps_per_epoch": _WITHOUT_END}
        with steps.driving(given["model"]), steps.following():
            original(**given)
        return None


@contextlib.contextmanager
def _with_balanced_sync(process: ScriptProcess, trainer: Any) -> Iterator[None]:
    """Count tokens and losses among the ranks that train, and keep a restarted script from saving again."""
    training, handler = process.balanced, trainer.callback_handler
    assert training is not None

    def count_items(original: Any, *arguments: Any, **options: Any) -> Any:
        if not training.follows:
            return original(*arguments, **options)
        with patched("accelerate", trainer.accelerator, gather=training.sum_of_counts):  # the Trainer sums the result
            return original(*arguments, **options)

    def begin(original: Any, args: Any, state: Any, *arguments: Any, **options: Any) -> Any:
        process.note_plan(state.max_steps)
        return original(args, state, *arguments, **options)

    def weighted_step(original: Any, *arguments: Any, **options: Any) -> Any:
        """The Trainer logs the mean of the ranks' losses, which needs the weights that their gradients have."""
        loss = original(*arguments, **options)
        return loss if training.weight == 1 else loss * training.weight

    def finalize(original: Any, *arguments: Any, **options: Any) -> Any:
        """The Trainer takes this rank's losses since the last log for those of all."""
        if training.is_member and training.division.has_divided:
            trainer._tr_loss.fill_(statistics.fmean(training.values_of_members(trainer._tr_loss.item())))
        return original(*arguments, **options)

    of_trainer = {
        "training_step": functools.partial(weighted_step, trainer.training_step),
        "_save_checkpoint": functools.partial(_save, process, trainer, trainer._save_checkpoint),
    }
    if hasattr(trainer, "_finalize_training"):
        of_trainer["_finalize_training"] = functools.partial(finalize, trainer._finalize_training)
    if hasattr(trainer, "_get_num_items_in_batch"):
        of_trainer["_get_num_items_in_batch"] = functools.partial(count_items, trainer._get_num_items_in_batch)
    of_handler = {
        "on_log": functools.partial(_note_logs, process, handler.on_log),
        "on_train_begin": functools.partial(begin, handler.on_train_begin),
    }
    with patched("transformers", trainer, **of_trainer), patched("transformers", handler, **of_handler):
        yield


def _save(process: ScriptProcess, trainer: Any, original: Any, model: Any, trial: Any) -> None:
    """Save a checkpoint. A restarted script takes from its predecessor's what that would have set or logged."""
    state, folder = trainer.state, Path(trainer._get_output_dir(trial=trial))
    path = folder / f"checkpoint-{state.global_step}" / "trainer_state.json"
    if not process.repeats:
        with process.writing(path.parent, path.name) if trainer.args.should_save else contextlib.nullcontext():
            original(model, trial)
        return
    if path.exists():
        saved = json.loads(path.read_text())
        vars(state).update({name: saved[name] for name in _HISTORY})
    if (best := folder / f"checkpoint-{state.best_global_step}").exists():
        state.best_model_checkpoint = str(best)


def _note_logs(
    process: ScriptProcess, original: Any, args: Any, state: Any, control: Any, logs: Any, **options: Any
) -> Any:
    """Copy the losses to the run directory."""
    if process.repeats:  # the job has logged this step, and this process has skipped its batches
        if "loss" in logs or not process.ranks.own.generation:  # a resumed job may lack the earlier weights
            state.log_history.pop()
        return control
    if "grad_norm" in logs and process.balanced is not None and process.balanced.role in (Role.REPEATS, Role.SHADOWS):
        del logs["grad_norm"], state.log_history[-1]["grad_norm"]  # it has not had the gradient of the job
    if "loss" in logs:
        process.note(**{name: logs[name] for name in ("loss", "learning_rate") if name in logs})
    figures = {
        name.removeprefix("eval_"): value
        for name, value in logs.items()
        if name.startswith("eval_") and isinstance(value, int | float) and not name.endswith(_NOT_OF_MODEL)
    }
    if figures:
        is_final = state.global_step >= state.max_steps and not args.load_best_model_at_end
        process.note_evaluation(state.global_step, figures, is_final)
    return original(args, state, control, logs, **options)


def _check_best_model(trainer: Any) -> None:
    """Warn on the terminal if a restarted script has not found the best checkpoint, which the Trainer then skips."""
    state = trainer.state
    is_expected = trainer.args.load_best_model_at_end and state.best_metric is not None
    if is_expected and not Path(state.best_model_checkpoint or "", "trainer_state.json").is_file():
        _log.warning(
            "rank %d has the last model instead of the best, because %s lacks its checkpoint; give a restarted script"
            " the same output folder",
            trainer.args.process_index,
            trainer.args.output_dir,
        )


def _check_whole_model(trainer: Any) -> None:
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        note_sharding("FSDP" if trainer.is_fsdp_enabled else "DeepSpeed")


@contextlib.contextmanager
def _with_folders_of_workers(trainer: Any) -> Iterator[None]:
    """Let a Trainer resume from an output folder of gosgd 0.2.0, in which worker K has saved to `worker-K`.

    The model gets the mean of the workers' weights, and each worker its own optimizer state.
    """
    load_weights, load_optimizer = trainer._load_from_checkpoint, trainer._load_optimizer_and_scheduler

    def load_mean(checkpoint: str, model: Any = None) -> None:
        load_weights(checkpoint, model)
        for count, folder in enumerate(_checkpoints_of_workers(Path(checkpoint)).values(), 2):
            mean = [tensor.to("cpu", copy=True) for tensor in _changing_tensors(trainer.model)]
            load_weights(str(folder), model)
            for tensor, earlier in zip(_changing_tensors(trainer.model), mean, strict=True):
                between = tensor.lerp(earlier.to(tensor.device), 1 - 1 / count)
                tensor.copy_(tensor.where(tensor.isinf(), between))

    def load_own_optimizer(checkpoint: str) -> None:
        folders = _checkpoints_of_workers(Path(checkpoint))
        load_optimizer(str(folders.get(f"worker-{trainer.args.process_index}", checkpoint)))

    with patched(
        "transformers", trainer, _load_from_checkpoint=load_mean, _load_optimizer_and_scheduler=load_own_optimizer
    ):
        yield


def _checkpoints_of_workers(first: Path) -> dict[str, Path]:
    """Return the checkpoints that belong to that of worker 0, by the names of the workers' folders."""
    if (first / "rng_state_0.pth").exists():  # a later run has written it again, with all its ranks
        return {}
    complete = sorted(first.parent.glob(f"worker-*/{first.name}/trainer_state.json"))
    return {file.parent.parent.name: file.parent for file in complete}


def _changing_tensors(model: nn.Module) -> list[Tensor]:
    trained = [parameter.detach() for parameter in model.parameters() if parameter.requires_grad]
    return [tensor for tensor in (*trained, *model.buffers()) if tensor.is_floating_point()]


@contextlib.contextmanager
def restoring_callbacks_with(trainer: Any, restore: Callable[[Callable[[], None]], None]) -> Iterator[None]:
    """Let the Trainer call `restore` with its own function, when it restores its callbacks from a checkpoint."""
    with patched(
        "transformers", trainer, _load_callback_state=functools.partial(restore, trainer._load_callback_state)
    ):
        yield


class _OpenLength(int):
    """The length of an epoch whose end is not known. It equals the batches so far, after which an update is due.

    transformers 5.6 makes the update after a short last step only if its count of batches equals the length.
    """

    fetched = 0

    def __eq__(self, batches: object) -> bool:
        return batches == self.fetched

    __hash__ = int.__hash__


class _EpochOfTrainer(TrainerSteps):
    """One call of `Trainer._run_epoch`, whose arguments are `given`."""

    def __init__(self, process: ScriptProcess, trainer: Any, given: dict[str, Any]) -> None:
        self._trainer = trainer
        self._accumulation = trainer.args.gradient_accumulation_steps
        self._batches = given["steps_in_epoch"]
        self._steps = given["num_update_steps_per_epoch"]
        self._dataset = getattr(given["train_dataloader"], "dataset", None)
        self._is_prepared = type(given["train_dataloader"]).__name__ == "DataLoaderShard"
        is_resumed = given["epoch"] == given["epochs_trained"] and not trainer.args.ignore_data_skip
        skipped = given["steps_trained_in_current_epoch"] // self._accumulation if is_resumed else 0
        super().__init__(process, given["epoch"], trainer.state.global_step, self._steps - skipped)
        self.length = _OpenLength(_WITHOUT_END)
        self.length.fetched = skipped * self._accumulation
        self._obstacle = self._find_obstacle()
        self._updates_since_log = trainer.state.global_step - trainer._globalstep_last_logged
        self._mean_loss: Tensor | float = 0.0

    def obstacle(self) -> Obstacle | None:
        return self._obstacle

    def _find_obstacle(self) -> Obstacle | None:
        trainer, args = self._trainer, self._trainer.args
        if isinstance(self._dataset, IterableDataset):
            return Obstacle("the data set is a stream", "use a data set with a length", is_certain=True)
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
        return next_multiple(after, (evaluates, saves, state.max_steps))

    @contextlib.contextmanager
    def following(self) -> Iterator[None]:
        """Replace the methods that count steps, log, evaluate and save, in a block."""
        trainer, handler, args = self._trainer, self._trainer.callback_handler, self._trainer.args
        self._process.note_plan(trainer.state.max_steps, args.per_device_train_batch_size * self._accumulation)
        self._on_step_end = handler.on_step_end
        of_trainer = {
            "get_batch_samples": functools.partial(self._get_batches, trainer.get_batch_samples),
            "_maybe_log_save_evaluate": functools.partial(self._log_save_evaluate, trainer._maybe_log_save_evaluate),
            "_save_checkpoint": functools.partial(_save, self._process, trainer, trainer._save_checkpoint),
        }
        of_handler = {
            "on_step_end": self._end_step,
            "on_epoch_end": functools.partial(self._end_epoch, handler.on_epoch_end),
            "on_log": functools.partial(_note_logs, self._process, handler.on_log),
        }
        with patched("transformers", trainer, **of_trainer), patched("transformers", handler, **of_handler):
            yield

    def _get_batches(self, original: Any, *arguments: Any) -> Any:
        batches, items = original(*arguments)
        self.length.fetched += len(batches)
        self._trainer.control.should_epoch_stop |= not batches
        return batches, items

    def _end_step(self, args: Any, state: Any, control: Any, **options: Any) -> Any:
        self._updates_since_log += 1
        if not self.by_speed:
            self.shown = self.reached = state.global_step
            return self._show(moved=True, **options)
        self.read_job(self._process.is_at_last_batch)
        return self._show(self.advance(), **options)

    def _show(self, moved: bool, **options: Any) -> Any:
        trainer = self._trainer
        self._set_step(self.shown)
        control = self._on_step_end(trainer.args, trainer.state, trainer.control, **options)
        if not moved:  # the events of this step have taken place
            control.should_log = control.should_evaluate = control.should_save = False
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
            if trainer.control.should_training_stop or not self.is_behind:
                return
            trainer.control = self._show(self.advance())

    def _log_skipped_steps(self, log: Callable[[], None], loss_sum: Tensor) -> None:
        """Log at every step at which DDP would. The ranks add up their losses, so all need the same intervals."""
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
        """Turn the sum over this rank's steps into one over the steps of the job, by which the Trainer divides it."""
        steps = self._trainer.state.global_step - self._trainer._globalstep_last_logged
        if self._updates_since_log:
            self._mean_loss = loss_sum / self._updates_since_log
        loss_sum.zero_().add_(self._mean_loss * steps)
        self._updates_since_log = steps
