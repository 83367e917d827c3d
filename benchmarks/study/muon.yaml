# The real job of the four cases in this folder: GPT-2 with 124M parameters, and 20 tokens per parameter.
# comparisons.py shrinks it for the trials, so its token file is never read. docs/results/language_model.md has the method.
# This file has no bandwidth, so DDP never waits and takes all its steps, which gives the reference at equal tokens.
extends: gpt2
name: muon
seed: 11
optimizer: {beta2: 0.99, schedule: {warmup: 500, floor: 0.01}}
exchange: {method: fully_sync}
train: {steps: 5000}
run: {workers: 8, log_every: 100, eval_samples: null, tensorboard: false}
simulate: {step_time: 1s, model_size: 500MB}
