"""trainer_epochs.py written for the API of release 825c959, with `GossipCallback`."""

import torch
from shared import notes
from shared.for_trainer import TEST, TRAIN, Classifier, Progress, arguments, record_checkpoints
from shared.problem import write_predictions
from transformers import Trainer, set_seed

from gosgd.extras.integrations.transformers import GossipCallback

set_seed(0)
settings = arguments(eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True)
callbacks = [GossipCallback(rho="auto"), Progress()]
trainer = Trainer(Classifier(), settings, train_dataset=TRAIN, eval_dataset=TEST, callbacks=callbacks)
trainer.train()
record_checkpoints(trainer)
notes.metric("saved/model.safetensors", trainer.state.best_metric)
notes.same("steps and epochs", [trainer.state.global_step, trainer.state.epoch])
notes.end(trainer.model, trainer.optimizer)
trainer.save_model("saved")

logits = torch.from_numpy(trainer.predict(TEST).predictions)
if trainer.is_world_process_zero():
    write_predictions("predictions.json", torch.arange(len(logits)), logits)
