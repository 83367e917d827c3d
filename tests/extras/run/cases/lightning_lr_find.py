"""Lightning with Tuner.lr_find, which trains for a few steps and restores the weights before the real training."""

import lightning
import torch
from lightning.pytorch.tuner import Tuner
from shared import notes
from shared.for_lightning import Classifier, new_trainer
from shared.problem import BATCH, TRAIN
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader


class Tuned(Classifier):
    lr, searches = 0.3, True

    def training_step(self, batch, index):
        if self.searches:
            return cross_entropy(self.net(batch[1]), batch[2])
        return super().training_step(batch, index)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


lightning.seed_everything(0)
module, loader = Tuned(), DataLoader(TRAIN, BATCH, shuffle=True)
trainer = new_trainer(limit_val_batches=0)
# The suggested learning rate depends on the order of the steps, so training does not use it.
search = Tuner(trainer).lr_find(module, loader, min_lr=1e-3, max_lr=1, num_training=30, update_attr=False)
notes.same("a rate is suggested", search.suggestion() is not None)
notes.same("weights after the search", notes.digest(module))
module.searches = False
trainer.fit(module, loader)
notes.same("steps and epochs", [trainer.global_step, trainer.current_epoch])
notes.end(module, *trainer.optimizers)
trainer.save_checkpoint("model.ckpt")
