"""Lightning with use_distributed_sampler=False and a batch sampler that splits the batches across ranks itself."""

import lightning
from shared import notes
from shared.for_lightning import Classifier, new_trainer
from shared.problem import TRAIN
from shared.samples import ByLength
from torch.utils.data import DataLoader


class Bucketed(Classifier):
    def train_dataloader(self):
        return DataLoader(TRAIN, batch_sampler=ByLength())


lightning.seed_everything(0)
module = Bucketed()
trainer = new_trainer(use_distributed_sampler=False, limit_val_batches=0)
trainer.fit(module)
notes.same("steps and epochs", [trainer.global_step, trainer.current_epoch])
notes.end(module, *trainer.optimizers)
trainer.save_checkpoint("model.ckpt")
