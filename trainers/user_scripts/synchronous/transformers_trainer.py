"""Lets transformers' Trainer, and TRL's `SFTTrainer`, compute accumulated batches of other ranks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from gosgd.configs.support.patches import patched
from gosgd.trainers.user_scripts.synchronous.training import BalancedTraining

_KNOWN_STEPS = ("transformers.trainer", "trl.trainer.sft_trainer")


def has_known_step(trainer: Any) -> bool:
    """Return whether it does not matter which rank computes a batch. A subclass may count its calls, for example."""
    names = ("get_batch_samples", "training_step", "compute_loss")
    is_known = all(getattr(getattr(trainer, name, None), "__module__", "") in _KNOWN_STEPS for name in names)
    return is_known and not trainer.accelerator.gradient_state.plugin_kwargs.get("sync_each_batch")


@contextlib.contextmanager
def with_whole_batches(training: BalancedTraining, trainer: Any) -> Iterator[None]:
    """Let the Trainer leave some batches of a step to other ranks, or compute theirs after its first one."""
    division, args = training.division.whole_batches, trainer.args
    get_batches, compute = trainer.get_batch_samples, trainer.training_step
    tokens_before = 0

    def offer_batches(*arguments: Any, **options: Any) -> Any:
        nonlocal tokens_before
        tokens_before = getattr(trainer, "_total_train_tokens", 0)
        batches, items = get_batches(*arguments, **options)
        division.offer(batches, items)
        return batches, items

    def training_step(model: nn.Module, inputs: Any, items: Any = None) -> Any:
        if not division.begin_batch():
            training.skip_batch()
            return torch.zeros((), device=args.device)
        with division.computing():
            loss = compute(model, inputs, items)
            for batch, its_items in division.take():
                with training.further_batch():
                    loss = loss + compute(model, batch, trainer._prepare_input(its_items))
        if division.counts and trainer.accelerator.sync_gradients and hasattr(trainer, "_total_train_tokens"):
            # TRL has counted the batches of this rank once for every rank.
            counted = sum(training.values_of_members(trainer._total_train_tokens - tokens_before))
            trainer._total_train_tokens = tokens_before + counted // args.world_size
            trainer._metrics["train"]["num_tokens"] = [trainer._total_train_tokens]
        return loss

    division.accumulation, division.batch_size = args.gradient_accumulation_steps, args.per_device_train_batch_size
    try:
        with patched("transformers", trainer, get_batch_samples=offer_batches, training_step=training_step):
            yield
    finally:
        division.accumulation, division.counts = 0, {}
