# Digits with the weights of all workers averaged every 10 steps.
name: digits_persyn
seed: 0
data: {name: digits, batch_size: 16}
model: {name: cnn, normalization: batch}
optimizer: {name: sgd, lr: 0.1, weight_decay: 1e-4, schedule: {name: cosine}}
exchange: {method: persyn, tau: 10}
train: {steps: 712}  # about 32 epochs with four workers
run: {workers: 4, log_every: 50, eval_every: 100}
