"""A LightningModule that contains a moving average of its network, with a callback."""

import copy
import json
from pathlib import Path

import lightning
import torch
from support.line_model import Line
from torch.utils.data import DataLoader

from gosgd.extras.integrations.lightning import GossipCallback


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = Line()
        self.average = copy.deepcopy(self.line).requires_grad_(False)

    def training_step(self, batch, index):
        return self.line(**batch)["loss"]

    def on_train_batch_end(self, *_):
        for mean, parameter in zip(self.average.parameters(), self.line.parameters(), strict=True):
            mean.data.lerp_(parameter.data, 0.1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.line.parameters(), 0.3)


x = torch.randn(160, 4, generator=torch.Generator().manual_seed(0))
labels = (x.sum(1) > 0).long()
torch.manual_seed(0)
module = Module()
quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, callbacks=[GossipCallback(rho=0.1)], **quiet
)
trainer.fit(module, DataLoader([{"x": row, "labels": label} for row, label in zip(x, labels, strict=True)], 4))
found = {"loss": module.average(x, labels)["loss"].item(), "weight": module.average.layer.weight.tolist()}
Path(f"found-{trainer.global_rank}.json").write_text(json.dumps(found))
