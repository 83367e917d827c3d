# Digits with gradients averaged at every step (PyTorch's DistributedDataParallel).
name: digits_fully_sync
seed: 0
data: {name: digits, batch_size: 16}
model: {name: cnn, normalization: batch}
optimizer: {name: sgd, lr: 0.1, weight_decay: 1e-4, schedule: {name: cosine}}
exchange: {method: fully_sync}
train: {steps: 712}  # about 32 epochs with four workers
run: {workers: 4, log_every: 50, eval_every: 100}
