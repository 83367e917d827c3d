"""Keeps a restarted Trainer from repeating logs and checkpoints, and copies its metrics to the run directory."""

import contextlib
import functools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gosgd.extras.run.process import ScriptProcess
from gosgd.utils.patches import patched

_HISTORY = ("log_history", "best_metric", "best_global_step")
_THROUGHPUT_SUFFIXES = ("runtime", "per_second", "preparation_time", "num_tokens")


# ---- transformers


def save_checkpoint(process: ScriptProcess, trainer: Any, original: Any, model: Any, trial: Any) -> None:
    """Save a Trainer checkpoint. During a replay, instead restore the log history and best model from the saved one."""
    state, folder = trainer.state, Path(trainer._get_output_dir(trial=trial))
    path = folder / f"checkpoint-{state.global_step}" / "trainer_state.json"
    if not process.replays:
        with process.writing(path.parent, path.name) if trainer.args.should_save else contextlib.nullcontext():
            original(model, trial)
        return
    if path.exists() and not process.strategy.replays_journal:
        saved = json.loads(path.read_text())
        vars(state).update({name: saved[name] for name in _HISTORY})
    if (best := folder / f"checkpoint-{state.best_global_step}").exists():
        state.best_model_checkpoint = str(best)


def note_logs(
    process: ScriptProcess, original: Any, args: Any, state: Any, control: Any, logs: Any, **options: Any
) -> Any:
    """Copy the Trainer's losses and evaluation metrics to the run directory. During a replay, log nothing."""
    if process.replays:  # this step is already logged, and this process has skipped its batches
        if "loss" in logs or not process.ranks.own.generation:  # a resumed job may have evaluated the wrong weights
            state.log_history.pop()
        return control
    if "loss" in logs:
        process.note(**{name: logs[name] for name in ("loss", "learning_rate") if name in logs})
    metrics = {
        name.removeprefix("eval_"): value
        for name, value in logs.items()
        if name.startswith("eval_") and isinstance(value, int | float) and not name.endswith(_THROUGHPUT_SUFFIXES)
    }
    if metrics:
        is_final = state.global_step >= state.max_steps and not args.load_best_model_at_end
        process.note_evaluation(state.global_step, metrics, is_final)
    return original(args, state, control, logs, **options)


# ---- Lightning


@contextlib.contextmanager
def without_repeated_checkpoints(process: ScriptProcess, strategy: Any) -> Iterator[None]:
    """Keep a replaying script from saving or deleting checkpoints, which would bring back ones that were rotated out.

    A job resumed without a journal still saves, because its logger's new folder would lack the best checkpoint.
    """

    def unless_repeated(original: Any, *arguments: Any, **options: Any) -> None:
        if not process.replays or (process.strategy.replays_earlier_job and not process.strategy.replays_journal):
            original(*arguments, **options)

    names = ("save_checkpoint", "remove_checkpoint")
    with patched(
        "lightning", strategy, **{one: functools.partial(unless_repeated, getattr(strategy, one)) for one in names}
    ):
        yield
