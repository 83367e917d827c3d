title: Losses with and without REVE
source: Thesis, figure 5.3, section 5.4.1
claim: REVE lowers the classification loss on the test set and its own loss; SGD alone lowers the latter, too.
shows: curves
measure: reve_losses
panels: [[step, test_loss], [step, reve_loss]]
job:
  data: {name: cifar10, root: data, batch_size: 128, augment: {padding: 4, crop: 32, flip: true}}
  model: {name: wide_resnet, depth: 28, k: 10}
  optimizer: {name: sgd, lr: 0.1, momentum: 0.9, weight_decay: 1.0e-3, schedule: {name: exponential, gamma: 0.97, every: 0.01}}
  exchange: {method: none}
  regularizers: [{name: reve, weight: 1.0e-4}]
  train: {epochs: 200}
  run: {workers: 1, log_every: 391, eval_every: 391, tensorboard: false}
arms:
  none: {regularizers: [{name: reve, weight: 1.0e-12}]}
  REVE: {}
scales:
  smoke: {over: {data: {batch_size: 8}, model: {depth: 10, k: 1}, train: {epochs: 0.1}, run: {log_every: 1, eval_every: 2}}}
  cpu:
    change: {model: {depth: 10, k: 1}, data: {train_samples: 10000}, train: {epochs: 20, channels_last: true}, run: {log_every: 39, eval_every: 78, eval_samples: 1000}}
    less: a ResNet of depth 10 and width 1, trained on 10,000 images for 20 epochs. The baseline has a REVE weight of 10⁻¹², so that its REVE loss is logged.
  paper: {}
