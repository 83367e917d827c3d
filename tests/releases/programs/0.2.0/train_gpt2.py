import os
from pathlib import Path

import torch
from gosgd.trainers.integrations.transformers import GossipCallback
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

text = b"".join(path.read_bytes() for path in sorted(Path(os.__file__).parent.glob("a*.py")))
rows = torch.frombuffer(bytearray(text), dtype=torch.uint8).long()[: len(text) // 64 * 64].view(-1, 64)
samples = [{"input_ids": row, "labels": row} for row in rows]
train, test = samples[:-200], samples[-200:]

size = {"n_positions": 64, "n_embd": 64, "n_layer": 2, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(vocab_size=256, bos_token_id=0, eos_token_id=0, **size))
args = TrainingArguments(
    "out",
    max_steps=100,
    per_device_train_batch_size=8,
    learning_rate=3e-3,
    report_to="none",
    use_cpu=True,  # remove this line on GPUs
)
gossip = GossipCallback(rho="auto")
trainer = Trainer(model, args, train_dataset=train, eval_dataset=test, callbacks=[gossip])

trainer.train()
loss = trainer.evaluate()["eval_loss"]  # of the consensus model, on every worker
trainer.save_model()  # writes the consensus model to out/
if trainer.is_world_process_zero():
    print(
        f"consensus of {gossip.exchange.job.workers} workers: loss {loss:.2f}, {gossip.exchange.stats()['sent']} messages sent"
    )
