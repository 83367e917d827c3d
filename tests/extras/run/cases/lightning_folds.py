"""Two folds of a cross-validation, each with a new Lightning trainer."""

import lightning
from shared import notes
from shared.for_lightning import Classifier, new_trainer
from shared.problem import BATCH, EPOCHS, TEST, TRAIN
from torch.utils.data import DataLoader, Subset

for fold in range(2):
    lightning.seed_everything(fold)
    data = Subset(TRAIN, [row for row in range(len(TRAIN)) if row % 5 != fold])
    module, trainer = Classifier(first_epoch=fold * EPOCHS), new_trainer()
    trainer.fit(module, DataLoader(data, BATCH, shuffle=True), DataLoader(TEST, 20))
    notes.metric(f"fold-{fold}.ckpt", trainer.callback_metrics["val_loss"])
    notes.end(module, *trainer.optimizers)
    trainer.save_checkpoint(f"fold-{fold}.ckpt")
