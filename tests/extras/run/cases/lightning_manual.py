"""Lightning with manual optimization.

One optimizer steps in every batch and another in every fifth; max_steps counts the steps of both. With `--accumulate`,
one optimizer steps in every second batch.
"""

import sys

import lightning
import torch
from shared import notes
from shared.for_lightning import Classifier, new_trainer
from shared.problem import BATCH, FEATURES, TRAIN
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader


class TwoOptimizers(Classifier):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.decoder = nn.Linear(FEATURES, FEATURES)

    def training_step(self, batch, index):
        rows, x, y = batch
        often, seldom = self.optimizers()
        notes.batch(self.current_epoch, rows, often)
        with often.toggle_model():
            self.manual_backward(cross_entropy(self.net(x), y))
            often.step()
            often.zero_grad()
        if index % 5 == 4:
            with seldom.toggle_model():
                self.manual_backward((self.decoder(x) - x).square().mean())
                seldom.step()
                seldom.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.SGD(part.parameters(), lr=0.3) for part in (self.net, self.decoder)]


class Accumulating(Classifier):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, index):
        rows, x, y = batch
        optimizer = self.optimizers()
        notes.batch(self.current_epoch, rows, optimizer)
        self.manual_backward(cross_entropy(self.net(x), y) / 2)
        if index % 2 == 1:
            optimizer.step()
            optimizer.zero_grad()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


lightning.seed_everything(0)
module, length = (Accumulating(), {}) if "--accumulate" in sys.argv else (TwoOptimizers(), {"max_steps": 84})
trainer = new_trainer(strategy="ddp_find_unused_parameters_true", limit_val_batches=0, **length)
trainer.fit(module, DataLoader(TRAIN, BATCH, shuffle=True))
notes.same("steps and epochs", [trainer.global_step, trainer.current_epoch])
notes.end(module, *trainer.optimizers)
trainer.save_checkpoint("model.ckpt")
