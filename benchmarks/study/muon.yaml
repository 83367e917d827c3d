# The job of the four cases in this folder: 120,000 parameters and 20 tokens per parameter, on Python's standard library.
# docs/results/language_model.md has the commands.
# This file has no bandwidth, so DDP never waits and takes all 600 steps, which gives the reference at equal tokens.
extends: gpt
name: muon
seed: 11
data: {context: 64, batch_size: 8, test_tokens: 32768}
model: {layers: 2, width: 64}
optimizer: {lr: 0.032, beta2: 0.99, schedule: {warmup: 60, floor: 0.01}}
exchange: {method: fully_sync}
train: {steps: 600, sampling: independent}
run: {workers: 8, log_every: 100, eval_every: 200, eval_samples: null, tensorboard: false}
simulate: {step_time: 1s, model_size: 500MB}
