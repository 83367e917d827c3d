"""transformers' Trainer with early stopping, which loads the best model at the end."""

from shared import notes
from shared.for_trainer import TEST, TRAIN, Classifier, Progress, arguments, record_checkpoints
from transformers import EarlyStoppingCallback, Trainer, set_seed

set_seed(0)
settings = arguments(
    num_train_epochs=8,
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    metric_for_best_model="loss",
)
stopping = EarlyStoppingCallback(early_stopping_patience=3, early_stopping_threshold=10.0)  # never reached
trainer = Trainer(Classifier(), settings, train_dataset=TRAIN, eval_dataset=TEST, callbacks=[Progress(), stopping])
trainer.train()
record_checkpoints(trainer)
notes.agreed("best checkpoint", trainer.state.best_model_checkpoint)
losses = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
notes.metric("saved/model.safetensors", min(losses))
notes.same("steps and epochs", [trainer.state.global_step, trainer.state.epoch])
notes.end(trainer.model, trainer.optimizer)
trainer.save_model("saved")
