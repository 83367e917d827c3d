# language_model.yaml for ten times as many steps, with the learning rates that won there.
extends: language_model.yaml
target: loss=2.0  # DDP's loss after 400 steps
train: {steps: 4000}
run: {eval_every: 100}
tune: null
sweep: {seed: [0]}
variants:
  no communication: {optimizer.lr: 0.004, tune: null}
