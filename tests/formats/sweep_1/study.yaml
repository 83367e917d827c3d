name: stored
data: {name: digits, batch_size: 32}
model: {name: mlp, hidden: [4]}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 60}
run: {workers: 1, log_every: 20, tensorboard: false}
variants:
  good: {}
  wild: {optimizer.lr: 1e30}
  later: {optimizer.lr: 0.01}
