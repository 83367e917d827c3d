"""The patches that `balanced_sync` applies to Lightning's Trainer during training."""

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
    """Patch a Trainer to allow load balancing, keep training if rank 0 fails, and skip checkpoints during replay."""
    trainer = fit_loop.trainer
    redirect, logs = trainer.strategy._forward_redirection, trainer._logger_connector
    log_step, prepare_all_reduce = logs.update_train_step_metrics, trainer.strategy.pre_backward

    def call_through_ddp(ddp: Any, module: Any, *arguments: Any, **options: Any) -> Any:
        """Call a step method through DDP, then restore `forward`, which Lightning fails to do for a skipped pass."""
        forward = module.forward
        module_patches = {
            "training_step": TakenMethod.of(module.training_step, _balanced_training_step, passes, module)
        }
        try:
            with patched("lightning", module, **module_patches) if passes.may_move_rows else contextlib.nullcontext():
                return redirect(ddp, module, *arguments, **options)
        finally:
            module.forward = forward

    def before_backward(loss: Any) -> None:
        """With manual optimization, delay DDP's all-reduce until it can include the samples of other ranks."""
        if passes.rows.is_active and not trainer.lightning_module.automatic_optimization:
            passes.prepare_manual_backward(trainer.strategy.model, loss)
        else:
            prepare_all_reduce(loss)

    def log_unless_placeholder() -> None:
        if passes.has_journal or not process.replays:
            log_step()

    with (
        without_repeated_checkpoints(process, trainer.strategy),
        patched("lightning", trainer.strategy, _forward_redirection=call_through_ddp, pre_backward=before_backward),
        patched("lightning", fit_loop.epoch_loop, _broadcast_sigterm_tensor=lambda: None),  # gosgd handles signals
        patched("lightning", logs, update_train_step_metrics=log_unless_placeholder),
    ):
        yield


def _balanced_training_step(passes: Passes, module: Any, training_step: Any, *arguments: Any, **options: Any) -> Any:
    """Run `training_step` with load balancing enabled for the modules that it calls."""
    log = TakenMethod.of(module.log, _log_unless_split, passes)
    with passes.lightning_step(module), patched("lightning", module, log=log):
        return training_step(*arguments, **options)


def _log_unless_split(passes: Passes, log: Any, *arguments: Any, **options: Any) -> None:
    passes.rows.guard.forbid("logs in its forward pass")
    log(*arguments, **options)
