# The 200K CNN of the thesis (section 3.4.2). With MaxMin, its width is reduced to keep the parameter count (3.3.4).
name: maxmin
seed: 1000   # of the tuning trials
data: {name: cifar10, root: data, batch_size: 128, train_samples: 10000, validation_fraction: 0.04, augment: {flip: true}}
model: {name: cnn}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, weight_decay: 1.0e-4, schedule: {name: cosine, warmup: 78}}
exchange: {method: none}
train: {steps: 780, sampling: independent}
run: {workers: 1, eval_every: 0, tensorboard: false}
tune:
  optimizer.lr: [0.02, 0.03, 0.05, 0.07, 0.1, 0.2]
variants:
  relu: {model.activation: relu}
  maxmin: {model.activation: maxmin}
sweep:
  seed: [0, 1, 2]
