"""Gossip in Lightning's Trainer: one callback."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch.utils._pytree import tree_leaves

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.patches import patch
from gosgd.trainers.integrations.callback_base import IndependentTraining, job_size, keep_order
from gosgd.trainers.integrations.lightning_job import JobFit
from gosgd.trainers.integrations.lightning_packages import PACKAGES, Callback, package_of
from gosgd.trainers.integrations.lightning_strategy import use_single_device
from gosgd.trainers.scripts.script_worker import ScriptWorker

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

if ScriptWorker.current is not None:
    for _package in PACKAGES:
        use_single_device(_package, ScriptWorker.current)


class GossipCallback(IndependentTraining, Callback):
    """Lets the workers of a Lightning Trainer train independently and exchange their weights by gossip.

        trainer = Trainer(max_epochs=10, callbacks=[GossipCallback(rho="auto")])

    Start the script with `gosgd run`. Epochs, learning rate, validations, checkpoints and the end then follow the steps
    of all workers, and one worker validates and saves the consensus model. After `trainer.fit()` all workers have the
    consensus model. The Trainer may be that of `lightning.pytorch` or of `pytorch_lightning`.

    Args:
        stop: `total`: the training ends when all workers together have made their steps, so that fast ones make more.
            `each`: every worker makes its own steps; under plain torchrun it also validates and saves its own model.
            The default is `total` under `gosgd run`, otherwise `each`.
        options: the options of the method `gosgd`, such as `rho`.
    """

    _fit: JobFit | None = None

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Keep the Trainer from wrapping the model in DDP."""
        if stage != "fit":
            return
        if ScriptWorker.current is None:
            self._set_up_under_torchrun(trainer)
        if self.uses_consensus:
            self._fit = JobFit(self, trainer)

    def _set_up_under_torchrun(self, trainer: Trainer) -> None:
        strategy, strategies = trainer.strategy, package_of(trainer).strategies
        workers = job_size()
        is_ddp = isinstance(strategy, strategies.DDPStrategy)
        if not is_ddp and (workers > 1 or not isinstance(strategy, strategies.SingleDeviceStrategy)):
            raise UserError(
                f"got {type(strategy).__name__} for {workers} workers, expected"
                f" Trainer(devices={os.environ.get('LOCAL_WORLD_SIZE', workers)}, strategy='ddp')"
            )
        # Lightning's launchers set these partly or not at all, and remove WORLD_SIZE after fit, validate and test.
        os.environ |= {"RANK": str(trainer.global_rank), "WORLD_SIZE": str(trainer.world_size)}
        if is_ddp:
            patch("lightning", strategy, configure_ddp=lambda: None)

    def on_sanity_check_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Keep metrics from gathering the values of other workers."""
        if ScriptWorker.current is not None:
            ScriptWorker.current.group.hide()

    def on_sanity_check_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Let the training data see the rank of this worker."""
        if ScriptWorker.current is not None:
            ScriptWorker.current.group.show()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the gossip job. From here on the Trainer waits for no other worker."""
        # Callbacks that average weights come first, and those that save the model last.
        saves = package_of(trainer).callbacks.Checkpoint
        others = [callback for callback in vars(trainer)["callbacks"] if callback is not self]
        ordered = sorted([*others, self], key=lambda one: (isinstance(one, saves), one is self))
        patch("lightning", trainer, callbacks=ordered)
        if self._fit is None:
            self._begin_on_own_share(trainer, pl_module)
            return
        self._fit.begin(pl_module)
        if ScriptWorker.current is None:
            self._act_alone(trainer, writes=lambda path: True)

    def _begin_on_own_share(self, trainer: Trainer, pl_module: LightningModule) -> None:
        for loader in tree_leaves(trainer.train_dataloader):
            # Lightning divides the user's sampler with a wrapper, whose data set contains that sampler.
            shared = getattr(getattr(loader, "sampler", None), "dataset", None)
            keep_order(getattr(shared, "_sampler", None), int(os.environ.get("PL_GLOBAL_SEED", "0")))
        rank = self.join(pl_module, trainer.optimizers, trainer.global_step, lambda dataset: True)
        # As with DDP, only worker 0 writes and removes files that have the same name on all workers.
        self._act_alone(trainer, writes=lambda path: rank == 0 or f"worker-{rank}" in Path(path).parts)
        for callback in self._model_checkpoints(trainer):
            if rank and callback.dirpath is not None:
                callback.dirpath = f"{callback.dirpath}/worker-{rank}"  # Path would shorten s3://

    @staticmethod
    def _act_alone(trainer: Trainer, writes: Callable[[str | Path], bool]) -> None:
        """Let the strategy decide and save without the other workers."""
        io = trainer.strategy.checkpoint_io
        patch(
            "lightning",
            trainer.strategy,
            barrier=lambda name=None: None,
            reduce_boolean_decision=lambda decision, all=True: decision,
            save_checkpoint=lambda state, path, **how: io.save_checkpoint(state, path, **how) if writes(path) else None,
            remove_checkpoint=lambda path: io.remove_checkpoint(path) if writes(path) else None,
        )

    @staticmethod
    def _model_checkpoints(trainer: Trainer) -> list[Any]:
        kind = package_of(trainer).callbacks.ModelCheckpoint
        return [callback for callback in trainer.checkpoint_callbacks if isinstance(callback, kind)]

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Continue with this worker's own weights."""
        if self._fit is not None:
            self._fit.before_epoch()

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Continue with this worker's own weights."""
        if self._fit is not None:
            self._fit.before_batch()
        if ScriptWorker.current is not None and self.exchange is not None and not self.exchange.me.generation:
            ScriptWorker.current.same_samples.compare(batch)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Follow the job. With several optimizers, exchange now, when no backward pass needs the weights any more."""
        if len(trainer.optimizers) != 1:
            assert self.exchange is not None
            self.exchange.step()
        if self._fit is not None:
            self._fit.after_batch(outputs)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Record the validation of the consensus model."""
        if self._fit is not None:
            self._fit.after_validation()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the gossip job with the consensus model, before the last checkpoint is saved."""
        # Messages of slower workers would replace averages that another callback has put into the model.
        callbacks = package_of(trainer).callbacks
        averages = callbacks.StochasticWeightAveraging | callbacks.WeightAveraging
        own = any(isinstance(callback, averages) for callback in vars(trainer)["callbacks"])
        if self._fit is None:
            self.leave(own)
        else:
            self._fit.end(own)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Leave the gossip job at once; the other workers continue."""
        self._end_fit()
        self.abandon()

    def _end_fit(self) -> None:
        if self._fit is not None:
            self._fit.close()
            self._fit = None

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Return to the Trainer's own methods. All workers regard the best checkpoint of worker 0 as the best."""
        self._end_fit()
        for name in ("configure_ddp", "barrier", "reduce_boolean_decision", "save_checkpoint", "remove_checkpoint"):
            vars(trainer.strategy).pop(name, None)
        for callback in self._model_checkpoints(trainer):
            callback.best_model_path = trainer.strategy.broadcast(callback.best_model_path)
