name: comparison
data: {name: table, path: table.csv, target: kind, batch_size: 4}
model: {name: mlp, hidden: [4]}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: gosgd, rho: 1}
train: {steps: 24}
run: {workers: 2, tensorboard: false}
simulate: {step_time: 1, model_size: 500MB, bandwidth: 4Gbit/s}
