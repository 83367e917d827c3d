"""Accelerate, transformers' Trainer and Lightning, one after another. The first two train a language model."""

import os

import lightning
import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

RANK = int(os.environ["RANK"])
torch.manual_seed(0)
texts = []
for tokens, length in zip(torch.randint(1, 50, (192, 9)), torch.randint(3, 10, (192,)), strict=True):
    mask = (torch.arange(9) < length).long()
    texts.append({"input_ids": tokens * mask, "attention_mask": mask, "labels": tokens.masked_fill(mask == 0, -100)})
last_rows = {}


def counted(name, layer):
    """Return `layer` with a hook that stores the batch size of its latest call in `last_rows[name]`."""
    layer.register_forward_pre_hook(lambda module, inputs: last_rows.update({name: len(inputs[0])}))
    return layer


def language_model(name):
    torch.manual_seed(0)
    without_dropout = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0, "bos_token_id": 0, "eos_token_id": 0}
    model = GPT2LMHeadModel(GPT2Config(vocab_size=50, n_positions=9, n_embd=8, n_layer=1, n_head=2, **without_dropout))
    counted(name, model.transformer.h[0].mlp)
    return model


def with_accelerate():
    accelerator, net, logs = Accelerator(cpu=True), language_model("accelerate"), []
    model, optimizer, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.3), DataLoader(texts, 8))
    for batch in loader:
        optimizer.zero_grad()
        accelerator.backward(loss := model(**batch).loss)
        optimizer.step()
        logs.append(loss.item())
    return net, logs


def with_transformers():
    options = {"optim": "sgd", "learning_rate": 0.3, "logging_steps": 1, "save_strategy": "no", "report_to": []}
    options |= {"num_train_epochs": 1, "gradient_accumulation_steps": 2, "gradient_checkpointing": True}
    arguments = TrainingArguments("out", use_cpu=True, disable_tqdm=True, **options)
    trainer = Trainer(net := language_model("transformers"), arguments, train_dataset=texts)
    mean = trainer.train().training_loss
    return net, [mean, *(entry[key] for entry in trainer.state.log_history[:-1] for key in ("loss", "grad_norm"))]


class Classifier(lightning.LightningModule):
    def __init__(self, name):
        super().__init__()
        self.body, self.head = nn.Sequential(counted(name, nn.Linear(9, 8))), nn.Linear(8, 50)
        self.calls_itself = name == "lightning"

    def forward(self, tokens):
        return self.head(self.body(tokens).tanh())

    def training_step(self, batch):
        tokens = batch["input_ids"] / 50
        logits = self(tokens) if self.calls_itself else self.head(self.body(tokens).tanh())
        self.log("loss", loss := nn.functional.cross_entropy(logits, batch["labels"][:, 0]), on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.3)


def with_lightning(name):
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, **quiet)
    torch.manual_seed(0)
    trainer.fit(net := Classifier(name), DataLoader(texts, 8))
    return net, [trainer.callback_metrics["loss_epoch"].item()]


results = {"accelerate": with_accelerate(), "transformers": with_transformers()}
results |= {name: with_lightning(name) for name in ("lightning", "lightning's children")}
results = {name: {"weights": net.state_dict(), "logs": logs} for name, (net, logs) in results.items()}
torch.save((results, last_rows), f"result-{RANK}.pt")
