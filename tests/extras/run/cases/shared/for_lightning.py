"""The classification problem of problem.py as a LightningModule."""

import lightning
import torch
from shared import notes, problem
from torch.nn.functional import cross_entropy


class Classifier(lightning.LightningModule):
    def __init__(self, first_epoch=0):
        super().__init__()
        self.net = problem.Net()
        self.first_epoch = first_epoch

    def training_step(self, batch, index):
        rows, x, y = batch
        notes.batch(self.first_epoch + self.current_epoch, rows)
        loss = cross_entropy(self.net(x), y)
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch, index):
        _, x, y = batch
        self.log("val_loss", cross_entropy(self.net(x), y), sync_dist=True)

    def on_validation_end(self):
        notes.same("step of a validation", self.global_step)
        notes.agreed("validation loss", self.trainer.callback_metrics["val_loss"].item())

    def predict_step(self, batch, index):
        rows, x, _ = batch
        return rows, self.net(x)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.5)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def new_trainer(**changes):
    usual = {
        "accelerator": "cpu",
        "devices": 2,
        "strategy": "ddp",
        "max_epochs": problem.EPOCHS,
        "logger": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "enable_checkpointing": False,
    }
    return lightning.Trainer(**usual | changes)
