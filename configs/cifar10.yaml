# CIFAR-10 with gossip: 8 workers, batches of 16, random 28x28 crops and flips as in the thesis (section 2.5).
# The thesis has data.balanced=false, optimizer='{name: sgd, lr: 0.1, weight_decay: 1e-4}', exchange.peers=uniform,
# exchange.compensate=false and a small fixed exchange.rho.
# The learning rate is for 8 workers; a single worker does better with optimizer.lr=0.4.
# Needs the published python batches in data.root.
name: cifar10
seed: 0
data: {name: cifar10, root: data, batch_size: 16, balanced: true, augment: {crop: 28, flip: true}}
model: {name: cnn}
optimizer: {name: qhm, lr: 0.7, weight_decay: 1e-4, schedule: {name: cosine, warmup: 1000}}
exchange: {method: gosgd, rho: auto}
train: {steps: 20000}
run: {workers: 8, log_every: 100, eval_every: 1000, eval_samples: 2500}
