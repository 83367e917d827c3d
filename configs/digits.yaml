# Handwritten digits from scikit-learn (1,437 training and 360 test images; no download) with asynchronous gossip.
name: digits
seed: 0
data: {name: digits, batch_size: 16}
model: {name: cnn, normalization: batch}
optimizer: {name: sgd, lr: 0.1, weight_decay: 1e-4, schedule: {name: cosine}}
exchange: {method: gosgd, rho: 0.1}
train: {steps: 712}  # about 32 epochs with four workers
run: {workers: 4, log_every: 50, eval_every: 100}
