"""Lightning with a `GossipCallback` under torchrun, where the two ranks' IterableDatasets have 12 and 4 batches.

Each step all-reduces its loss for logging. With the argument `signal`, rank 1 gets SIGTERM in its third step.
"""

import json
import os
import signal
import sys
from pathlib import Path

import lightning
import torch
from support.line_model import Line
from torch.utils.data import DataLoader, IterableDataset

from gosgd.extras.integrations.lightning import GossipCallback

RANK = int(os.environ["RANK"])


class Stream(IterableDataset):
    def __iter__(self):
        x = torch.randn(4 * (12, 4)[RANK], 4, generator=torch.Generator().manual_seed(RANK))
        return ({"x": row, "labels": int(row.sum() > 0)} for row in x)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = Line()

    def training_step(self, batch):
        if "signal" in sys.argv and (RANK, self.global_step) == (1, 2):
            os.kill(os.getpid(), signal.SIGTERM)
        loss = self.line(**batch)["loss"]
        self.log("loss", loss, sync_dist=True, prog_bar=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
callbacks = [GossipCallback(rho=0.5)]
trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, callbacks=callbacks, **quiet)
module = Module()
try:
    trainer.fit(module, DataLoader(Stream(), 4))
finally:
    found = {"steps": trainer.global_step, "weight": module.line.layer.weight.tolist()}
    Path(f"found-{RANK}.json").write_text(json.dumps(found))
