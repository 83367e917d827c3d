"""What `balanced_sync` replaces in Lightning's Trainer while it trains."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.recovery.trainer_records import without_repeated_checkpoints
from gosgd.extras.run.synchronous.balancing.rows.module_state import TakenMethod
from gosgd.extras.run.synchronous.passes import Passes
from gosgd.utils.patches import patched


@contextlib.contextmanager
def following(process: ScriptProcess, passes: Passes, fit_loop: Any) -> Iterator[None]:
    """Patch a Trainer in a block, so that rows can move, no step needs rank 0, and a replay saves nothing again."""
    trainer = fit_loop.trainer
    redirect, logs = trainer.strategy._forward_redirection, trainer._logger_connector
    log_step, prepare_all_reduce = logs.update_train_step_metrics, trainer.strategy.pre_backward

    def call_through_ddp(ddp: Any, module: Any, *arguments: Any, **options: Any) -> Any:
        """Call a step through DDP, and put `forward` back, which Lightning does only if the pass is not skipped."""
        forward = module.forward
        of_module = {"training_step": TakenMethod.of(module.training_step, _step, passes, module)}
        try:
            with patched("lightning", module, **of_module) if passes.may_move_rows else contextlib.nullcontext():
                return redirect(ddp, module, *arguments, **options)
        finally:
            module.forward = forward

    def before_backward(loss: Any) -> None:
        """Delay DDP's all-reduce with manual optimization, so that it includes the rows of other ranks."""
        if passes.rows.is_active and not trainer.lightning_module.automatic_optimization:
            passes.prepare_manual_backward(trainer.strategy.model, loss)
        else:
            prepare_all_reduce(loss)

    def log_true_numbers() -> None:
        if passes.has_journal or not process.replays:
            log_step()

    with (
        without_repeated_checkpoints(process, trainer.strategy),
        patched("lightning", trainer.strategy, _forward_redirection=call_through_ddp, pre_backward=before_backward),
        patched("lightning", fit_loop.epoch_loop, _broadcast_sigterm_tensor=lambda: None),  # gosgd handles signals
        patched("lightning", logs, update_train_step_metrics=log_true_numbers),
    ):
        yield


def _step(passes: Passes, module: Any, training_step: Any, *arguments: Any, **options: Any) -> Any:
    """Make `training_step`, in which the rows of the modules that it calls can move."""
    log = TakenMethod.of(module.log, _log_whole_batch, passes)
    with passes.lightning_step(module), patched("lightning", module, log=log):
        return training_step(*arguments, **options)


def _log_whole_batch(passes: Passes, log: Any, *arguments: Any, **options: Any) -> None:
    passes.rows.guard.forbid("logs in its forward pass")
    log(*arguments, **options)
