"""A Trainer whose `compute_loss` all-gathers one scalar per rank."""

import json
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments


class Gathering(Trainer):
    def compute_loss(self, model, inputs, **_):
        found.append(self.accelerator.gather(inputs["input"].sum()).tolist())
        return model(inputs["input"]).square().mean()


found = []
settings = TrainingArguments(
    "out", per_device_train_batch_size=2, num_train_epochs=1, save_strategy="no", use_cpu=True, report_to=[]
)
Gathering(
    torch.nn.Linear(1, 1), settings, train_dataset=[{"input": row} for row in torch.arange(32.0)[:, None]]
).train()
Path(f"results-{settings.process_index}.json").write_text(json.dumps(found))
