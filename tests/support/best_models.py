"""A two-worker script in which transformers' Trainer loads the best model at the end; run by test_integrations.py."""

import json
import multiprocessing
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import load_file
from support.line_model import Line
from transformers import Trainer, TrainingArguments
from transformers.trainer_pt_utils import LengthGroupedSampler

from gosgd.extras.integrations.transformers import GossipCallback

# With several CPU processes, transformers 4 loads the optimizer state to "cpu:0", which torch.load does not support.
torch.serialization.register_package(99, lambda _: None, lambda storage, place: storage if place == "cpu:0" else None)

multiprocessing.set_start_method("fork", force=True)  # a fork server would run this script again
generator = torch.Generator().manual_seed(0)
samples = [{"x": torch.randn(4, generator=generator), "labels": at % 2} for at in range(120)]
torch.manual_seed(0)
model = Line()
arguments = TrainingArguments(
    "best",
    max_steps=30,
    learning_rate=0.3,
    eval_strategy="steps",
    eval_steps=10,
    save_steps=10,
    load_best_model_at_end=True,
    restore_callback_states_from_checkpoint=True,
    dataloader_num_workers=1,
    dataloader_persistent_workers=True,
    use_cpu=True,
    report_to=[],
)
trainer = Trainer(
    model, arguments, train_dataset=samples[:100], eval_dataset=samples[100:], callbacks=[GossipCallback(rho=0.5)]
)
trainer._get_train_sampler = lambda *_: LengthGroupedSampler(8, lengths=[1] * 100)
trainer.train()
shares = [None, None]
batches = trainer.callback_handler.train_dataloader.batch_sampler
dist.all_gather_object(shares, {index for batch in batches for index in batch})
assert len(shares[0] & shares[1]) < 16, "more than the samples that fill the last batches"
best = load_file(Path(trainer.state.best_model_checkpoint) / "model.safetensors")
for name, tensor in best.items():
    assert torch.equal(model.state_dict()[name], tensor)
assert len(trainer.predict(samples[100:]).predictions) == 20
assert Path(arguments.output_dir).name == "best"

# Imitate a checkpoint from a DDP run, which does not contain the callback, and resume from it.
checkpoint = Path("best/checkpoint-30")
if trainer.is_world_process_zero():
    saved = json.loads((checkpoint / "trainer_state.json").read_text())
    del saved["stateful_callbacks"]["GossipCallback"]
    (checkpoint / "trainer_state.json").write_text(json.dumps(saved | {"best_metric": -1.0}))
dist.barrier()
arguments.max_steps = 40
trainer.train(resume_from_checkpoint=str(checkpoint))
assert trainer.state.global_step == 40
assert Path(trainer.state.best_model_checkpoint).parent == Path("best")
