"""transformers' Trainer with 6 micro-batches per step, on texts of varying length. It takes traits like train.py."""

import collections
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from datasets import Dataset
from support.tiny_pretrained import make_tokenizer
from transformers import (
    DataCollatorForSeq2Seq,
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainingArguments,
    set_seed,
)

traits = dict(word.partition("=")[::2] for word in sys.argv[1:])
rank, notes = int(os.environ["RANK"]), Path(os.environ["NOTES"])
set_seed(0)
rows = [torch.randint(3, 40, (int(length),)).tolist() for length in torch.randint(3, 20, (72,))]
data = Dataset.from_list([{"input_ids": row, "labels": row} for row in rows])
size = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
tokenizer = make_tokenizer()
tokenizer.pad_token = tokenizer.eos_token
model = LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **size))
woke_at, pass_s, passes = {}, [], collections.Counter()


def slow_down(step):
    """Sleep for a multiple of the measured time per pass, so that rank 1 is the straggler even on a busy machine."""
    if step in woke_at:
        pass_s.append(time.monotonic() - woke_at[step])
    time.sleep(float(traits["slow"]) + 5 * sum(pass_s) / max(1, len(pass_s)))
    woke_at[step] = time.monotonic()


def before_pass(module, inputs):
    step = trainer.state.global_step
    with (notes / f"rank-{rank}.jsonl").open("a") as file:
        file.write(json.dumps({"kind": "forward", "step": step}) + "\n")
    if "slow" in traits and rank == 1:
        slow_down(step)
    if step == int(traits.get("reduce", -1)):
        dist.all_reduce(torch.ones(1))
    passes[step] += 1
    if traits.get("die") == f"{rank}:{step}" and passes[step] == 4 and not (notes / f"die-{rank}").exists():
        (notes / f"die-{rank}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


model.get_input_embeddings().register_forward_pre_hook(before_pass)
options = {
    "per_device_train_batch_size": int(traits.get("batch", 1)),
    "gradient_accumulation_steps": 6,
    "num_train_epochs": int(traits.get("epochs", 2)),
    "optim": "sgd",
    "learning_rate": 0.5,
    "logging_steps": int(traits.get("logs", 3)),
    "save_strategy": "no",
    "average_tokens_across_devices": "own_tokens" not in traits,
    "use_cpu": True,
    "disable_tqdm": True,
    "report_to": [],
}
parts = {"train_dataset": data.to_iterable_dataset() if "stream" in traits else data}
if "stream" in traits:
    options |= {"max_steps": 4, "accelerator_config": {"dispatch_batches": False}}
if "trl" in traits:
    from trl import SFTConfig, SFTTrainer

    settings = SFTConfig("out", bf16=False, gradient_checkpointing=False, **options)
    trainer = SFTTrainer(model, settings, processing_class=tokenizer, **parts)
else:
    trainer = Trainer(model, TrainingArguments("out", **options), DataCollatorForSeq2Seq(tokenizer), **parts)
mean_loss = trainer.train().training_loss
logs = [[entry["loss"], entry.get("num_tokens", 0)] for entry in trainer.state.log_history if "loss" in entry]
torch.save({"model": model.state_dict(), "logs": torch.tensor(logs), "mean": mean_loss}, f"result-{rank}.pt")
