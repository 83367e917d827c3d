# MNIST with gossip: 8 workers, batches of 16 and learning rate 0.1 as in the thesis (section 2.5).
# Needs the four idx files in data.root.
name: mnist
seed: 0
data: {name: mnist, root: data, batch_size: 16}
model: {name: cnn}
optimizer: {name: sgd, lr: 0.1, weight_decay: 1e-4}
exchange: {method: gosgd, rho: auto}
train: {steps: 4000}
run: {workers: 8, log_every: 100, eval_every: 1000, eval_samples: 2500}
