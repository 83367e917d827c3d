"""Permanent patches for Lightning's Trainer. The strategy adds temporary patches while a Trainer runs."""

import functools
import importlib
import os
from types import SimpleNamespace
from typing import Any

import torch

from gosgd.extras.run.process import current_strategy, in_main_thread
from gosgd.utils.patches import patched, when_imported, wrap

MODULES = {"lightning": "lightning.pytorch", "pytorch-lightning": "pytorch_lightning"}
"""Maps the names of Lightning's two equivalent distributions to their import names."""


@functools.cache
def patch_lightning() -> None:
    for name in MODULES.values():
        when_imported(name, _patch_package)


def _patch_package(package: Any) -> None:
    loops = importlib.import_module(f"{package.__name__}.loops")

    @wrap("lightning", package.Trainer, "__init__")
    def build_trainer(original: Any, trainer: Any, **options: Any) -> None:
        process = in_main_thread()
        if process is not None and process.ranks.size > 1:
            _report_model_sharding(options.get("strategy", "auto"))
        callbacks = options.get("callbacks") or []
        callbacks = callbacks if isinstance(callbacks, list | tuple) else [callbacks]
        if process is not None and any(hasattr(one, "wait_for_consensus") for one in callbacks):
            options |= _one_device_for_each_worker(package, options.get("accelerator", "auto"))
        original(trainer, **options)

    @wrap("lightning", loops._TrainingEpochLoop, "run")
    def run_epoch(original: Any, loop: Any, fetcher: Any) -> None:
        with current_strategy().lightning_epoch(package, loop, fetcher) as batches:
            original(loop, batches)

    signals = importlib.import_module(f"{package.__name__}.trainer.connectors.signal_connector")

    @wrap("lightning", signals._SignalConnector, "_sigterm_notifier_fn")
    def note_sigterm(original: Any, *arguments: Any) -> None:
        """Run Lightning's SIGTERM handler without its broadcast, because gosgd has removed the matching receive."""
        process = in_main_thread()
        if process is None or process.strategy.is_plain:
            return original(*arguments)  # type: ignore[no-any-return]
        with patched("lightning", signals, dist=SimpleNamespace(is_available=lambda: False)):
            return original(*arguments)  # type: ignore[no-any-return]

    @wrap("lightning", loops._FitLoop, "run")
    def run_fit(original: Any, loop: Any) -> None:
        process = in_main_thread()
        if process is not None and not isinstance(loop.trainer.strategy, package.strategies.DDPStrategy):
            process.note_trainer_without_ddp()
        with current_strategy().lightning_fit(loop):
            original(loop)


def _report_model_sharding(strategy: Any) -> None:
    name = (strategy if isinstance(strategy, str) else type(strategy).__name__).lower()
    for part, library in (("fsdp", "FSDP"), ("deepspeed", "DeepSpeed"), ("modelparallel", "ModelParallelStrategy")):
        if part in name:
            current_strategy().note_other_parallelism(library)


def _one_device_for_each_worker(package: Any, accelerator: Any) -> dict[str, Any]:
    """Return Trainer arguments that select DDP with one device per worker, for use with `GossipCallback`."""
    current = torch.accelerator.current_accelerator(check_available=True)
    is_cpu = current is None or accelerator == "cpu" or type(accelerator).__name__ == "CPUAccelerator"
    device = (
        torch.device("cpu") if is_cpu or current is None else torch.device(current.type, int(os.environ["LOCAL_RANK"]))
    )

    environments = importlib.import_module(f"{package.__name__}.plugins.environments")

    class Environment(environments.TorchElasticEnvironment):  # type: ignore[misc, name-defined]
        def validate_settings(self, num_devices: int, num_nodes: int) -> None:
            """Skip the validation, because hosts may have different numbers of workers."""

    class OneDeviceStrategy(package.strategies.DDPStrategy):  # type: ignore[misc]
        root_device = device

        @property
        def distributed_sampler_kwargs(self) -> dict[str, int]:
            return {"num_replicas": self.world_size, "rank": self.global_rank}

    return {"strategy": OneDeviceStrategy(cluster_environment=Environment()), "devices": 1, "num_nodes": 1}
