"""Permanent patches for the transformers Trainer. The strategy adds temporary patches while a Trainer runs."""

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from gosgd.extras.run import deviations
from gosgd.extras.run.patches.accelerate import patch_accelerate
from gosgd.extras.run.process import current_strategy, in_main_thread
from gosgd.utils.patches import patched, when_imported, wrap


@functools.cache
def patch_transformers() -> None:
    patch_accelerate()
    when_imported("transformers.trainer", lambda module: _patch_trainer(module.Trainer))
    for name in ("transformers.trainer_utils", "transformers.trainer"):  # each has its own reference to the function
        when_imported(name, _patch_last_checkpoint)


def _patch_last_checkpoint(module: Any) -> None:
    @wrap("transformers", module, "get_last_checkpoint")
    def get_last_checkpoint(original: Any, folder: Any) -> Any:
        """After a restart, ignore incomplete checkpoint folders, which other ranks create while rank 0 is down."""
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
                _report_model_sharding(trainer)
            elif process is not None and trainer.accelerator.distributed_type != "MULTI_CPU":  # MULTI_CPU uses DDP
                process.note_trainer_without_ddp()
            resumes = (arguments[0] if arguments else options.get("resume_from_checkpoint")) is True
            with (
                _loading_worker_checkpoints(trainer) if resumes else contextlib.nullcontext(),
                current_strategy().transformers_train(trainer),
            ):
                result = original(trainer, *arguments, **options)
            if process is not None:
                _check_best_model(trainer)
            return result

        # Callback events do not receive the Trainer, so pass it to the `GossipCallback` here.
        callbacks = [one for one in trainer.callback_handler.callbacks if hasattr(one, "wait_for_consensus")]
        return callbacks[0].train(trainer, run) if callbacks else run()

    if not hasattr(kind, "_run_epoch"):  # transformers 4 lacks this method; `LocalSteps` logs a warning
        return

    @wrap("transformers", kind, "_run_epoch")
    def run_epoch(original: Any, trainer: Any, *arguments: Any, **options: Any) -> None:
        given = inspect.signature(original).bind(trainer, *arguments, **options).arguments
        with current_strategy().transformers_epoch(trainer, given):
            original(**given)


def _check_best_model(trainer: Any) -> None:
    """Warn if the best checkpoint is missing after a restart, because the Trainer then keeps the last model."""
    state = trainer.state
    is_expected = trainer.args.load_best_model_at_end and state.best_metric is not None
    if is_expected and not Path(state.best_model_checkpoint or "", "trainer_state.json").is_file():
        deviations.warn_of_lost_state(
            f"rank {trainer.args.process_index} has the last model instead of the best, because the best checkpoint is"
            f" missing from {trainer.args.output_dir}; make sure that the script uses the same output_dir after a"
            " restart"
        )


def _report_model_sharding(trainer: Any) -> None:
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        current_strategy().note_other_parallelism("FSDP" if trainer.is_fsdp_enabled else "DeepSpeed")


@contextlib.contextmanager
def _loading_worker_checkpoints(trainer: Any) -> Iterator[None]:
    """Let a Trainer resume from an output folder of gosgd 0.2.0, in which worker K saved to `worker-K`.

    The model gets the mean of the workers' weights, and each worker its own optimizer state.
    """
    load_weights, load_optimizer = trainer._load_from_checkpoint, trainer._load_optimizer_and_scheduler

    def load_mean(checkpoint: str, model: Any = None) -> None:
        load_weights(checkpoint, model)
        for count, folder in enumerate(_checkpoints_of_workers(Path(checkpoint)).values(), 2):
            mean = [tensor.to("cpu", copy=True) for tensor in _averaged_tensors(trainer.model)]
            load_weights(str(folder), model)
            for tensor, earlier in zip(_averaged_tensors(trainer.model), mean, strict=True):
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
    """Return the other workers' checkpoints for the same step as worker 0's checkpoint `first`, by folder name."""
    if (first / "rng_state_0.pth").exists():  # a later run overwrote this checkpoint in the multi-rank format
        return {}
    complete = sorted(first.parent.glob(f"worker-*/{first.name}/trainer_state.json"))
    return {file.parent.parent.name: file.parent for file in complete}


def _averaged_tensors(model: nn.Module) -> list[Tensor]:
    trained = [parameter.detach() for parameter in model.parameters() if parameter.requires_grad]
    return [tensor for tensor in (*trained, *model.buffers()) if tensor.is_floating_point()]


@contextlib.contextmanager
def restoring_callbacks_with(trainer: Any, restore: Callable[[Callable[[], None]], None]) -> Iterator[None]:
    """Make the Trainer call `restore(original_method)` when it restores its callbacks from a checkpoint."""
    with patched(
        "transformers", trainer, _load_callback_state=functools.partial(restore, trainer._load_callback_state)
    ):
        yield
