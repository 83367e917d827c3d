"""A Trainer subclass with gradient accumulation. It evaluates and saves every 7 steps, and ends in mid-epoch."""

from shared import notes
from shared.for_trainer import TEST, TRAIN, Classifier, Progress, arguments, record_checkpoints
from torch.nn.functional import cross_entropy
from transformers import Trainer, set_seed


class OwnLoss(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(inputs["row"], inputs["x"])
        loss = cross_entropy(outputs["logits"], inputs["labels"])
        return (loss, outputs) if return_outputs else loss


set_seed(0)
settings = arguments(
    max_steps=42,
    gradient_accumulation_steps=2,
    learning_rate=0.8,
    warmup_steps=4,
    eval_strategy="steps",
    eval_steps=7,
    save_steps=7,
)
trainer = OwnLoss(Classifier(), settings, train_dataset=TRAIN, eval_dataset=TEST, callbacks=[Progress()])
trainer.train()
record_checkpoints(trainer)
notes.same("logged steps", [entry["step"] for entry in trainer.state.log_history if "loss" in entry])
notes.metric("saved/model.safetensors", trainer.evaluate()["eval_loss"])
notes.same("steps and epochs", [trainer.state.global_step, trainer.state.epoch])
notes.end(trainer.model, trainer.optimizer)
trainer.save_model("saved")
