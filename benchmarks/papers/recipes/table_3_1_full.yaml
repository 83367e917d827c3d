# As in section 3.4.2: no augmentation, and only the numbers of filters differ. The thesis divides the learning rate
# by 10 when the validation error stops falling; fixed milestones replace that. It trains for 30 to 120 epochs.
# We estimate 60 to 90 CPU minutes.
title: Test accuracy of ReLU and MaxMin networks with 30K parameters on all of CIFAR-10
source: Thesis, table 3.1, section 3.4.2
claim: MaxMin gains 3.8 points.
shows: table
across: parameters
job:
  data: {name: cifar10, root: data, batch_size: 128}
  model: {name: cnn, filters: [12, 12, 19], hidden: [64]}
  optimizer: {name: sgd, lr: 0.1, momentum: 0.9, weight_decay: 1.0e-4, schedule: {name: multistep, milestones: [0.5, 0.75], gamma: 0.1}}
  exchange: {method: none}
  train: {epochs: 30, channels_last: true}
  run: {workers: 1, log_every: 390, tensorboard: false}
rows: {30K: {}}
arms:
  Simple CNN: {}
  MaxMin CNN: {model: {activation: maxmin, filters: [9, 9, 10], match_parameters: false}}
control: Simple CNN
search:
  change: {train: {epochs: 10}}
  candidates:
    Simple CNN: &rates
      lr 0.01: {optimizer: {lr: 0.01}}
      lr 0.03: {optimizer: {lr: 0.03}}
      lr 0.1: {optimizer: {lr: 0.1}}
    MaxMin CNN: *rates
paper:
  30K: {Simple CNN: 69.98, MaxMin CNN: 73.81}
scales:
  smoke: {over: {data: {batch_size: 16}, train: {epochs: 0.5}}}
  cpu: {seeds: 3}
  paper: {seeds: 5}
