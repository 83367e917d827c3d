"""Lightning with a DataLoader worker and a data set that changes every epoch."""

import lightning
from shared import notes
from shared.for_lightning import Classifier, new_trainer
from shared.problem import BATCH
from shared.samples import ChangingRows
from torch.utils.data import DataLoader


class Curriculum(Classifier):
    def on_train_epoch_end(self):
        data.epoch = self.current_epoch + 1  # an epoch's DataLoader worker starts before on_train_epoch_start


lightning.seed_everything(0)
module, data = Curriculum(), ChangingRows()
trainer = new_trainer(limit_val_batches=0)
trainer.fit(module, DataLoader(data, BATCH, shuffle=True, num_workers=1, multiprocessing_context="fork"))
notes.same("steps and epochs", [trainer.global_step, trainer.current_epoch])
notes.end(module, *trainer.optimizers)
trainer.save_checkpoint("model.ckpt")
