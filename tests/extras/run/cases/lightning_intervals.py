"""Lightning with gradient accumulation and mid-epoch validations, one of which triggers early stopping."""

import lightning
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from shared import notes
from shared.for_lightning import Classifier, new_trainer
from shared.problem import BATCH, TEST, TRAIN
from torch.utils.data import DataLoader

lightning.seed_everything(0)
module = Classifier()
checkpoints = ModelCheckpoint("checkpoints", monitor="val_loss", save_top_k=-1)
stopping = EarlyStopping("val_loss", min_delta=10.0, patience=8)  # the loss never improves by this much
trainer = new_trainer(
    max_epochs=8,
    val_check_interval=10,
    accumulate_grad_batches=2,
    enable_checkpointing=True,
    callbacks=[checkpoints, stopping],
)
trainer.fit(module, DataLoader(TRAIN, BATCH, shuffle=True), DataLoader(TEST, 20))
for path, loss in checkpoints.best_k_models.items():
    notes.metric(path, loss)
notes.same("steps and epochs", [trainer.global_step, trainer.current_epoch])
notes.end(module, *trainer.optimizers)
trainer.save_checkpoint("model.ckpt")
notes.metric("model.ckpt", trainer.validate(module, DataLoader(TEST, 20), verbose=False)[0]["val_loss"])
