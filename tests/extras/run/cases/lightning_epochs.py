"""Lightning with a checkpoint per epoch, a best-model checkpoint, and one prediction file per rank."""

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from shared import notes
from shared.for_lightning import Classifier, new_trainer
from shared.problem import BATCH, TEST, TRAIN, join_predictions, write_predictions
from torch.utils.data import DataLoader

lightning.seed_everything(0)
module = Classifier()
every = ModelCheckpoint("checkpoints", save_top_k=-1)
best = ModelCheckpoint(".", "best", monitor="val_loss", enable_version_counter=False)
trainer = new_trainer(enable_checkpointing=True, callbacks=[every, best])
trainer.fit(module, DataLoader(TRAIN, BATCH, shuffle=True), DataLoader(TEST, 20))
notes.metric("best.ckpt", best.best_model_score)
notes.same("steps and epochs", [trainer.global_step, trainer.current_epoch])
notes.end(module, *trainer.optimizers)
trainer.save_checkpoint("model.ckpt")

parts = trainer.predict(module, DataLoader(TEST, BATCH))
write_predictions(f"part-{trainer.global_rank}.json", *map(torch.cat, zip(*parts, strict=True)))
trainer.strategy.barrier()
if trainer.is_global_zero:
    join_predictions()
