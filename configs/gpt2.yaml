# GPT-2 with 124 million parameters on 8 GPUs: 10 billion tokens of OpenWebText at half a million tokens a step.
# data.path is the train.bin that nanoGPT's data/openwebtext/prepare.py writes, with val.bin beside it.
name: gpt2
seed: 0
data: {name: tokens, path: train.bin, vocab_size: 50257, context: 1024, batch_size: 12}
model: {name: gpt, layers: 12, heads: 12, width: 768}
optimizer:
  name: muon
  lr: 6e-4
  beta2: 0.95
  weight_decay: 0.1
  decay: weights
  schedule: {name: cosine, warmup: 1000, floor: 0.1}
exchange: {method: gosgd, rho: auto}
train: {steps: 20000, grad_accum_steps: 5, clip: 1.0, precision: bf16, compile: true}
run: {workers: 8, log_every: 20, eval_every: 500}
