# Digits with asynchronous EASGD: each worker contacts the server of the central variable every 10 of its steps.
name: digits_easgd_async
seed: 0
data: {name: digits, batch_size: 16}
model: {name: cnn, normalization: batch}
optimizer: {name: sgd, lr: 0.1, weight_decay: 1e-4, schedule: {name: cosine}}
exchange: {method: easgd, mode: async, tau: 10}
train: {steps: 712}  # about 32 epochs with four workers
run: {workers: 4, log_every: 50, eval_every: 100}
