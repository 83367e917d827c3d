# Digits with each worker tied to a central variable on a server, by its own clock.
name: digits_easgd_async
seed: 0
data: {name: digits, batch_size: 16}
model: {name: cnn, normalization: batch}
optimizer: {name: sgd, lr: 0.1, weight_decay: 1e-4, schedule: {name: cosine}}
exchange: {method: easgd, mode: async, tau: 10}
train: {epochs: 8}
run: {workers: 4, log_every: 50, eval_every: 100}
