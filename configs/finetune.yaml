# Fine-tuning of a pretrained language model on text or chats: model.path=NAME_OR_FOLDER data.path=FILE_OR_FOLDER.
# model.lora=true trains an adapter, and model.gradient_checkpointing=true saves memory. It needs the extra `hub`.
name: finetune
seed: 0
data: {name: text, path: corpus.jsonl, context: null, batch_size: 4, test_tokens: 16384}
model: {name: pretrained, path: distilbert/distilgpt2}
optimizer:
  name: adamw
  lr: 5e-5
  weight_decay: 0.01
  decay: weights
  schedule: {name: cosine, warmup: 10, floor: 0.1}
exchange: {method: gosgd, rho: auto}
train: {epochs: 3, clip: 1.0}
run: {workers: 2, log_every: 10, eval_every: 200}
