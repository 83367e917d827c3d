"""Patches for Accelerate's data loaders, checkpointing and model preparation."""

import functools
import linecache
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gosgd.extras.run.call_places import frames_of_script, is_installed
from gosgd.extras.run.process import current_strategy, in_main_thread
from gosgd.utils.patches import patch, patched, when_imported, wrap

_OWN_EXCHANGE = re.compile(r"gosgd\.(attach|build|GoSGD)\b|from gosgd import .*\b(attach|build|GoSGD)\b")


@functools.cache
def patch_accelerate() -> None:
    when_imported("accelerate.data_loader", _patch_loaders)
    when_imported("accelerate.accelerator", _patch_accelerator)


def _patch_loaders(module: Any) -> None:
    """Report each batch when the training loop receives it, because Accelerate's loaders prefetch one batch."""
    for kind in (module.DataLoaderShard, module.DataLoaderDispatcher):

        @wrap("accelerate", kind, "__iter__")
        def batches(original: Any, loader: Any) -> Iterator[Any]:
            process = in_main_thread()
            if process is None:
                return original(loader)  # type: ignore[no-any-return]
            # A `DataLoaderDispatcher` loads the batches of all ranks on one rank, so they are not this rank's own.
            return process.read_through(original(loader), is_own=isinstance(loader, module.DataLoaderShard))

    @wrap("accelerate", module, "synchronize_rng_states")
    def synchronize(original: Any, kinds: Any, generator: Any = None) -> None:
        if not current_strategy().has_own_exchange:
            original(kinds, generator)
        elif generator is not None and generator not in seeded:
            # Workers may be in different epochs, so seed each generator identically once instead of broadcasting.
            generator.manual_seed(len(seeded))
            seeded.append(generator)

    seeded: list[Any] = []


def _patch_accelerator(module: Any) -> None:
    @wrap("accelerate", module.Accelerator, "save_state")
    def save_state(original: Any, accelerator: Any, output_dir: Any = None, *arguments: Any, **options: Any) -> Any:
        """Let a restarted script overwrite a numbered checkpoint that it saved earlier. Accelerate would raise."""
        process, project = in_main_thread(), accelerator.project_configuration
        if process is not None and project.automatic_checkpoint_naming and process.is_continuation:
            folder = Path(accelerator.project_dir, "checkpoints", f"checkpoint_{accelerator.save_iteration}")
            if folder.exists():
                accelerator.wait_for_everyone()  # match the barrier on ranks that did not see the folder
                with patched("accelerate", project, automatic_checkpoint_naming=False):
                    return original(accelerator, str(folder), *arguments, **options)
        return original(accelerator, output_dir, *arguments, **options)

    @wrap("accelerate", module.Accelerator, "prepare_model")
    def prepare_model(original: Any, accelerator: Any, model: Any, *arguments: Any, **options: Any) -> Any:
        """Skip the DDP wrapper if the script builds its own exchange, which needs the unwrapped model."""
        process = in_main_thread()
        if process is None or not (process.strategy.has_own_exchange or _caller_builds_exchange()):
            return original(accelerator, model, *arguments, **options)
        kind = accelerator.state.distributed_type
        patch("accelerate", accelerator.state, distributed_type=module.DistributedType.NO)
        try:
            return original(accelerator, model, *arguments, **options)
        finally:
            patch("accelerate", accelerator.state, distributed_type=kind)


def _caller_builds_exchange() -> bool:
    frames = frames_of_script(sys._getframe())
    files = {frame.f_code.co_filename for frame in frames if not is_installed(frame.f_code)}
    is_by_trainer = any(frame.f_globals["__name__"].startswith("transformers.") for frame in frames)
    return not is_by_trainer and any(_OWN_EXCHANGE.search("".join(linecache.getlines(file))) for file in files)
