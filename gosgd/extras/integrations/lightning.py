"""A callback that enables gossip in Lightning's Trainer, under `gosgd run` or torchrun."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal

from gosgd.extras.integrations.callback_base import IndependentTraining, job_size
from gosgd.extras.integrations.lightning_packages import Callback, package_of
from gosgd.extras.run.patches.lightning import patch_lightning
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer


class GossipCallback(IndependentTraining, Callback):
    """Lets the workers of a Lightning Trainer train independently and exchange their weights by gossip.

        trainer = Trainer(max_epochs=10, callbacks=[GossipCallback(rho="auto")])

    The callback is optional under `gosgd run`. It lets the script set the gossip options, and be launched by torchrun
    or Lightning. Validation and checkpoints use the averaged (consensus) weights, which all workers also hold after
    `trainer.fit()`. Both `lightning.pytorch` and `pytorch_lightning` are supported.

    Args:
        stop: with `total`, fast workers take more steps if that is known to be safe. With `each`, all workers take the
            same number of steps. The default is `total` under `gosgd run`, and otherwise `each`.
        allow: the names of checks that should not stop this job, as in `run.allow`.
        options: the options of the method `gosgd`, such as `rho`.
    """

    def __init__(
        self, *, stop: Literal["total", "each"] | None = None, allow: Sequence[str] = (), **options: Any
    ) -> None:
        super().__init__(stop=stop, allow=allow, **options)
        patch_lightning()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Check the Trainer's strategy, and replace DDP's gradient all-reduce with gossip."""
        if stage != "fit":
            return
        strategy, strategies = trainer.strategy, package_of(trainer).strategies
        workers = job_size()
        is_ddp = isinstance(strategy, strategies.DDPStrategy)
        if not is_ddp and (workers > 1 or not isinstance(strategy, strategies.SingleDeviceStrategy)):
            raise UserError(
                f"got {type(strategy).__name__} for {workers} workers, expected"
                f" Trainer(devices={os.environ.get('LOCAL_WORLD_SIZE', workers)}, strategy='ddp')"
            )
        # Lightning's launchers do not always set these variables, and remove WORLD_SIZE after fit, validate and test.
        os.environ |= {"RANK": str(trainer.global_rank), "WORLD_SIZE": str(trainer.world_size)}
        self._prepare()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the gossip job."""
        assert trainer.strategy.model is not None
        self._begin(trainer.strategy.model, trainer.global_step)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Leave the gossip job at once."""
        self.abandon()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Restore the Trainer's original process group."""
        self.abandon()
