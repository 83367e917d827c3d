"""The classification problem of problem.py in the form that transformers' Trainer expects."""

from shared import notes, problem
from torch import nn
from torch.nn.functional import cross_entropy
from transformers import TrainerCallback, TrainingArguments

TRAIN, TEST = (
    [{"row": int(row), "x": x, "labels": int(y)} for row, x, y in data] for data in (problem.TRAIN, problem.TEST)
)


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = problem.Net()
        self.epoch = -1

    def forward(self, row, x, labels=None):
        if self.training:
            notes.batch(self.epoch, row)
        logits = self.net(x)
        return {"logits": logits} if labels is None else {"loss": cross_entropy(logits, labels), "logits": logits}


class Progress(TrainerCallback):
    """Sets the model's `epoch` attribute, and records the step and the loss of each evaluation."""

    def on_epoch_begin(self, args, state, control, model, **_):
        model.epoch += 1

    def on_evaluate(self, args, state, control, metrics, **_):
        notes.same("step of an evaluation", state.global_step)
        notes.agreed("validation loss", metrics["eval_loss"])


def arguments(**changes):
    usual = {
        "num_train_epochs": problem.EPOCHS,
        "per_device_train_batch_size": problem.BATCH,
        "per_device_eval_batch_size": 20,
        "optim": "sgd",
        "learning_rate": 0.5,
        "logging_steps": 10,
        "use_cpu": True,
        "ddp_backend": "gloo",
        "disable_tqdm": True,
        "report_to": [],
    }
    return TrainingArguments("out", **usual | changes)


def record_checkpoints(trainer):
    """Record the evaluation loss that the Trainer logged for each checkpoint."""
    for entry in trainer.state.log_history:
        if "eval_loss" in entry:
            notes.metric(f"out/checkpoint-{entry['step']}/model.safetensors", entry["eval_loss"])
