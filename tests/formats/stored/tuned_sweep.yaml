name: tuned
data: {name: table, path: table.csv, target: kind, batch_size: 4}
model: {name: mlp, hidden: [4]}
optimizer: {name: sgd}
exchange: {method: none}
train: {steps: 8, monitor: {metric: loss}}
run: {workers: 1, eval_every: 4, tensorboard: false}
tune: {optimizer.lr: [0.001, 0.3]}
