title: VGG-16 with mutual-information regularization, weight decay and dropout
source: Mutual-information abstract (MINE on the information plane of VGG-16)
claim: A bound on I(X;T) as a regularizer stabilizes the test accuracy and reduces its variance.
shows: table
across: data
job:
  data: {name: cifar10, root: data, batch_size: 128, augment: {padding: 4, crop: 32, flip: true}}
  model: {name: vgg16}
  optimizer: {name: sgd, lr: 0.05, momentum: 0.9, schedule: {name: cosine, warmup: 100}}
  exchange: {method: none}
  train: {epochs: 100}
  run: {workers: 1, log_every: 20, tensorboard: false}
rows:
  CIFAR-10: {}
arms:
  none: {}
  weight decay: {optimizer: {weight_decay: 5.0e-4}}
  dropout: {model: {dropout: 0.5}}
  mutual information: {regularizers: [{name: mutual_information, weight: 1.0e-3}]}
control: none
scales:
  smoke: {over: {data: {batch_size: 8}, model: {width: 0.05, hidden: [32]}, train: {epochs: 0.05}, optimizer: {schedule: {warmup: 2}}}}
  cpu:
    change: {model: {width: 0.25}, data: {train_samples: 5000}, train: {epochs: 6}, optimizer: {schedule: {warmup: 20}}}
    less: a VGG-16 of a quarter of the width, 5,000 training images, 6 epochs, one seed, weights not searched.
  paper: {seeds: 3}
