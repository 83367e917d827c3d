"""Gossip in Lightning's Trainer: one callback."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from torch.utils._pytree import tree_leaves

from gosgd.configs.errors import UserError
from gosgd.configs.patches import patch
from gosgd.trainers.integrations.callback_base import IndependentTraining, keep_order, require

try:
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
    from lightning.pytorch import Callback, LightningModule, Trainer
    from lightning.pytorch.callbacks import Checkpoint, ModelCheckpoint, StochasticWeightAveraging, WeightAveraging
    from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
finally:
    require("lightning", ">=2.6,<3")


class GossipCallback(IndependentTraining, Callback):
    """Lets the workers of a Lightning Trainer train independently and exchange their weights by gossip.

        trainer = Trainer(devices=4, strategy="ddp", callbacks=[GossipCallback(rho="auto")])

    All other arguments are those for DDP. Inside `trainer.fit()` each worker trains its own model on its share of the
    data and saves checkpoints in its own folder. After `trainer.fit()` all workers have the consensus model, and
    `trainer.test()` and `trainer.save_checkpoint()` work as with DDP.

    Args:
        options: the options of the method `gosgd`, such as `rho`.
    """

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Keep the Trainer from wrapping the model in DDP."""
        if stage != "fit":
            return
        strategy = trainer.strategy
        workers = int(os.environ.get("WORLD_SIZE", "1"))
        if not isinstance(strategy, DDPStrategy) and (workers > 1 or not isinstance(strategy, SingleDeviceStrategy)):
            raise UserError(
                f"got {type(strategy).__name__} for {workers} workers, expected"
                f" Trainer(devices={os.environ.get('LOCAL_WORLD_SIZE', workers)}, strategy='ddp')"
            )
        # Lightning's launchers set these partly or not at all, and remove WORLD_SIZE after fit, validate and test.
        os.environ |= {"RANK": str(trainer.global_rank), "WORLD_SIZE": str(trainer.world_size)}
        if isinstance(strategy, DDPStrategy):
            patch("lightning", strategy, configure_ddp=lambda: None)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the gossip job. From here on the Trainer's decisions and checkpoints concern only this worker."""
        # At the end, callbacks that average weights come first, and those that save the model last.
        others = [callback for callback in vars(trainer)["callbacks"] if callback is not self]
        ordered = sorted([*others, self], key=lambda one: (isinstance(one, Checkpoint), one is self))
        patch("lightning", trainer, callbacks=ordered)
        for loader in tree_leaves(trainer.train_dataloader):
            sampler = getattr(loader, "sampler", None)
            if isinstance(sampler, DistributedSamplerWrapper):  # with which Lightning divides the user's sampler
                shared: Any = sampler.dataset
                keep_order(shared._sampler, int(os.environ.get("PL_GLOBAL_SEED", "0")))
        rank = self.join(pl_module, trainer.optimizers, trainer.global_step)
        strategy, io = trainer.strategy, trainer.strategy.checkpoint_io

        def own(path: str | Path) -> bool:
            """As with DDP, only worker 0 writes and removes files that have the same name on all workers."""
            return rank == 0 or f"worker-{rank}" in Path(path).parts

        patch(
            "lightning",
            strategy,
            barrier=lambda name=None: None,
            reduce_boolean_decision=lambda decision, all=True: decision,
            save_checkpoint=lambda state, path, **how: io.save_checkpoint(state, path, **how) if own(path) else None,
            remove_checkpoint=lambda path: io.remove_checkpoint(path) if own(path) else None,
        )
        for callback in trainer.checkpoint_callbacks:
            if rank and isinstance(callback, ModelCheckpoint) and callback.dirpath is not None:
                callback.dirpath = f"{callback.dirpath}/worker-{rank}"  # Path would shorten s3://

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """With several optimizers, exchange weights when no backward pass needs the present ones any more."""
        if len(trainer.optimizers) != 1:
            assert self.exchange is not None
            self.exchange.step()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the gossip job with the consensus model, before the last checkpoint is saved."""
        # Messages of slower workers would replace averages that another callback has put into the model.
        averages = StochasticWeightAveraging | WeightAveraging
        self.leave(own=any(isinstance(callback, averages) for callback in vars(trainer)["callbacks"]))

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Leave the gossip job at once; the other workers continue."""
        self.abandon()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Return to the strategy's own methods. All workers regard the best checkpoint of worker 0 as the best."""
        for name in ("configure_ddp", "barrier", "reduce_boolean_decision", "save_checkpoint", "remove_checkpoint"):
            vars(trainer.strategy).pop(name, None)
        for callback in trainer.checkpoint_callbacks:
            if isinstance(callback, ModelCheckpoint):
                callback.best_model_path = trainer.strategy.broadcast(callback.best_model_path)
