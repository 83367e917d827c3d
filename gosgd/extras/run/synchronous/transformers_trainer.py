"""The patches that `balanced_sync` applies to transformers' Trainer and TRL's `SFTTrainer` during training."""

import contextlib
import functools
import statistics
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gosgd.extras.run import deviations
from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.recovery.trainer_records import note_logs, save_checkpoint
from gosgd.extras.run.synchronous.balancing.accumulated_batches import MovedBatch
from gosgd.extras.run.synchronous.balancing.division import Mode
from gosgd.extras.run.synchronous.balancing.rows.computation import seeded_work
from gosgd.extras.run.synchronous.passes import Passes
from gosgd.extras.run.synchronous.restart.state_machine import StateMachine
from gosgd.utils.patches import patched, warn_if_missing

_STOCK_MODULES = ("transformers.trainer", "trl.trainer.sft_trainer")


@contextlib.contextmanager
def following(process: ScriptProcess, machine: StateMachine, passes: Passes, trainer: Any) -> Iterator[None]:
    """Patch a Trainer to count tokens over the live ranks, balance micro-batches, and skip checkpoints in replay."""
    handler = trainer.callback_handler

    def count_items(original: Any, *arguments: Any, **options: Any) -> Any:
        if not machine.is_followed:
            return original(*arguments, **options)
        with patched("accelerate", trainer.accelerator, gather=_sum_over_ranks):  # the Trainer sums the result
            return original(*arguments, **options)

    def begin(original: Any, args: Any, state: Any, *arguments: Any, **options: Any) -> Any:
        process.note_plan(state.max_steps)
        return original(args, state, *arguments, **options)

    def log(original: Any, args: Any, state: Any, control: Any, logs: Any, **options: Any) -> Any:
        # The journal supplies the original losses, and each log file adds only the entries that it is missing.
        if process.replays and passes.has_journal:
            return original(args, state, control, logs, **options)
        return note_logs(process, original, args, state, control, logs, **options)

    trainer_patches = {
        "_save_checkpoint": functools.partial(save_checkpoint, process, trainer, trainer._save_checkpoint),
        "_get_num_items_in_batch": functools.partial(count_items, trainer._get_num_items_in_batch),
    }
    handler_patches = {
        "on_log": functools.partial(log, handler.on_log),
        "on_train_begin": functools.partial(begin, handler.on_train_begin),
    }
    with (
        _MicroBatchBalancer(machine, passes, trainer).installed()
        if _has_stock_training_step(trainer)
        else contextlib.nullcontext(),
        patched("transformers", trainer, **trainer_patches),
        patched("transformers", handler, **handler_patches),
    ):
        yield


def _sum_over_ranks(count: Tensor) -> Tensor:
    """Replace the Trainer's gather of a count with an all-reduce, which can continue without a failed rank."""
    total = count.clone()
    dist.all_reduce(total)
    return total


def _has_stock_training_step(trainer: Any) -> bool:
    """Return whether any rank may compute any micro-batch. An overridden method might count its calls, for example."""
    names = ("get_batch_samples", "training_step", "compute_loss")
    is_known = all(getattr(getattr(trainer, name, None), "__module__", "") in _STOCK_MODULES for name in names)
    return is_known and not trainer.accelerator.gradient_state.plugin_kwargs.get("sync_each_batch")


class _MicroBatchBalancer:
    """Patches a Trainer so that a slow rank skips its offloaded micro-batches and a fast rank computes them."""

    def __init__(self, machine: StateMachine, passes: Passes, trainer: Any) -> None:
        self._machine = machine
        self._passes = passes
        self._batches = passes.accumulated_batches
        self._trainer = trainer
        self._get_batches, self._compute = trainer.get_batch_samples, trainer.training_step
        self._tokens_before = 0
        self._has_computed_offloaded = False
        self._model = trainer.model
        self._recomputed_loss: Tensor | float = 0.0

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        trainer = self._trainer
        methods = {"get_batch_samples": self._offer_batches, "training_step": self._training_step}
        if hasattr(trainer, "_finalize_training"):
            methods["_finalize_training"] = functools.partial(self._finalize, trainer._finalize_training)
        self._batches.redo = self._recompute
        accumulation = trainer.args.gradient_accumulation_steps
        with self._batches.with_accumulation(accumulation), patched("transformers", trainer, **methods):
            yield

    def _offer_batches(self, *arguments: Any, **options: Any) -> Any:
        self._tokens_before = getattr(self._trainer, "_total_train_tokens", 0)
        batches, items = self._get_batches(*arguments, **options)
        self._batches.offer(batches, items)
        return batches, items

    def _training_step(self, model: nn.Module, inputs: Any, items: Any = None) -> Any:
        trainer, batches = self._trainer, self._batches
        if not batches.begin_batch():
            self._passes.skip_batch(trainer.args.per_device_train_batch_size)
            return torch.zeros((), device=trainer.args.device)
        self._model, self._recomputed_loss = model, 0.0
        with batches.computing():
            loss = self._compute(model, inputs, items) + self._recomputed_loss
            for batch in batches.take():
                loss = loss + self._compute_offloaded(batch)
        if batches.has_same_members and trainer.accelerator.sync_gradients and hasattr(trainer, "_total_train_tokens"):
            # TRL's token count is wrong, because the skipped gather made it count this rank's tokens once per rank.
            counted = sum(batches.values_of_members(trainer._total_train_tokens - self._tokens_before))
            trainer._total_train_tokens = self._tokens_before + counted // trainer.args.world_size
            trainer._metrics["train"]["num_tokens"] = [trainer._total_train_tokens]
        return loss

    def _compute_offloaded(self, batch: MovedBatch) -> Any:
        if not self._has_computed_offloaded:
            self._has_computed_offloaded = True
            warn_if_missing("transformers", self._trainer, "_finalize_training")
            if any(isinstance(one, nn.modules.batchnorm._BatchNorm) and one.training for one in self._model.modules()):
                deviations.record(
                    "load balancing has reassigned micro-batches of a model with batch normalization; --steps equal"
                    " avoids that"
                )
        with self._passes.further_batch(), seeded_work(batch.number, self._trainer.args.device):
            return self._compute(self._model, dict(batch.inputs), self._trainer._prepare_input(batch.items))

    def _recompute(self, batch: MovedBatch, factor: float) -> None:
        accelerator = self._trainer.accelerator
        backward = accelerator.backward
        with (
            accelerator.no_sync(self._model),
            patched("accelerate", accelerator, backward=lambda loss, **options: backward(loss * factor, **options)),
        ):
            self._recomputed_loss += self._compute_offloaded(batch) * (1 if factor > 0 else -1)

    def _finalize(self, original: Any, *arguments: Any, **options: Any) -> Any:
        """Average the unlogged loss over the ranks, because the Trainer reports the local value as the global one."""
        if self._machine.is_member and self._batches.mode is Mode.BATCHES:
            losses = self._trainer._tr_loss
            losses.fill_(statistics.fmean(self._batches.values_of_members(losses.item())))
        return original(*arguments, **options)
