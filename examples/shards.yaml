# Five ways to exchange among 16 workers with non-IID shards of Fashion-MNIST; see docs/results/non_iid.md.
# gosgd sweep examples/shards.yaml data.download=true --out runs/shards
name: shards
data: {name: fashion_mnist, batch_size: 16, partition: {name: dirichlet, alpha: 0.1}, held_out: test}
model: {name: mlp, hidden: [64]}
optimizer: {name: sgd, lr: 0.03, momentum: 0.9, schedule: {name: cosine}}
exchange: {method: none}
train: {steps: 1000}
run: {workers: 16, eval_every: 200, eval_samples: 2000, tensorboard: false}
variants:
  complete: {exchange: {method: matrix, schedule: complete}}
  one_peer_exponential: {exchange: {method: matrix, schedule: one_peer_exponential}}
  ring: {exchange: {method: matrix, schedule: ring}}
  gosgd: {exchange: {method: gosgd, rho: 1}}
  none: {}
sweep:
  seed: [0, 1, 2]
