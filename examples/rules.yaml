# Update rules for 8 workers with non-IID shards of Fashion-MNIST; see docs/results/non_iid.md.
# gosgd sweep examples/rules.yaml data.download=true --out runs/rules
name: rules
data: {name: fashion_mnist, batch_size: 32, partition: {name: dirichlet, alpha: 0.1}, held_out: test}
model: {name: mlp, hidden: [32]}
optimizer: {name: sgd, lr: 0.1, momentum: 0, schedule: {name: cosine}}
exchange: {method: none}
train: {steps: 400}
run: {workers: 8, log_every: 20, eval_every: 80, eval_samples: 2000, tensorboard: false}
variants:
  complete: {exchange: {method: matrix, schedule: complete}}
  ring: {exchange: {method: matrix, schedule: ring}}
  gradient_tracking: {exchange: {method: matrix, schedule: ring, rule: "gosgd:GradientTracking"}}
  choco_sign: {exchange: {method: matrix, schedule: ring, rule: "gosgd:ChocoSign"}}
  choco_top_k: {exchange: {method: matrix, schedule: ring, rule: "gosgd:ChocoTopK"}}
  fedavg: {exchange: {method: matrix, schedule: complete, tau: 20}}
  fedprox: {exchange: {method: matrix, schedule: complete, tau: 20, rule: {name: "gosgd:FedProx", mu: 0.1}}}
  scaffold: {exchange: {method: matrix, schedule: complete, tau: 20, rule: "gosgd:Scaffold"}}
sweep:
  seed: [0, 1, 2]
