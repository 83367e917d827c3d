# Digits with Downpour: workers push their updates to a central variable on a server and fetch it.
name: digits_downpour
seed: 0
data: {name: digits, batch_size: 16}
model: {name: cnn, normalization: batch}
optimizer: {name: sgd, lr: 0.1, weight_decay: 1e-4, schedule: {name: cosine}}
exchange: {method: downpour, n_fetch: 5, n_push: 5}
train: {steps: 712}  # about 32 epochs with four workers
run: {workers: 4, log_every: 50, eval_every: 100}
