"""Checks for the trainers of TRL that compare several completions of a prompt, such as GRPO."""

from __future__ import annotations

from typing import Any

from gosgd.configs.support.errors import UserError


def completions_at_once(args: Any) -> int | None:
    """Return how many completions one worker generates at once, or None for a trainer that generates no groups."""
    if not getattr(args, "num_generations", None) or not getattr(args, "steps_per_generation", None):
        return None
    return int(args.per_device_train_batch_size * args.steps_per_generation)


def check_generations(args: Any) -> None:
    """Check that all completions of a prompt are on one worker, because workers do not gather their rewards.

    Raises:
        UserError: a batch size does not hold whole groups.
    """
    completions = completions_at_once(args)
    if completions is None:
        return
    if completions % args.num_generations:
        raise UserError(
            f"got per_device_train_batch_size={args.per_device_train_batch_size} with {args.steps_per_generation} steps"
            f" per generation, expected a product that is a multiple of num_generations={args.num_generations}: each"
            " worker compares the completions of a prompt alone; raise the batch size or gradient_accumulation_steps"
        )
    group = getattr(args, "num_generations_eval", None) or args.num_generations
    if args.eval_strategy != "no" and args.per_device_eval_batch_size % group:
        raise UserError(
            f"got per_device_eval_batch_size={args.per_device_eval_batch_size}, expected a multiple of the {group}"
            " generations of a prompt: one worker evaluates alone"
        )
