"""A tiny GPT-2 on GPUs, trained by the library that the argument names: `transformers` or `lightning`."""

import os
import sys

import torch
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

torch.manual_seed(0)
tokens = (torch.randint(64, (96, 1)) + torch.arange(8)) % 64
samples = [{"input_ids": row, "labels": row} for row in tokens]
size = {"vocab_size": 64, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(bos_token_id=0, eos_token_id=0, **size))


def with_transformers():
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out",
        num_train_epochs=2,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=0.003,
        fp16=True,
        eval_strategy="epoch",
        logging_steps=3,
        report_to=[],
    )
    Trainer(model, arguments, train_dataset=samples, eval_dataset=samples[:16]).train()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            self.log("loss", loss := self.model(**batch).loss, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.003)

    trainer = lightning.Trainer(accelerator="gpu", devices=2, strategy="ddp", max_epochs=2, logger=False)
    trainer.fit(Module(), DataLoader(samples, 8, shuffle=True))


{"transformers": with_transformers, "lightning": with_lightning}[sys.argv[1]]()
weights = {name: tensor.cpu() for name, tensor in model.state_dict().items()}
torch.save({"weights": weights, "peak": torch.cuda.max_memory_reserved()}, f"result-{os.environ['RANK']}.pt")
