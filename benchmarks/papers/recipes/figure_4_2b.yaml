# SHADE's weight is the best one of benchmarks.accuracy.normalized_network, scaled to Inception's 1,712 channels.
title: Few samples of CIFAR-10 with and without SHADE (Inception)
source: Thesis, figure 4.2b, section 4.4.3
claim: SHADE gains 6 points with 4,000 samples.
shows: lines
across: training samples
job:
  data: {name: cifar10, root: data, batch_size: 128, augment: {crop: 28, flip: true}}
  model: {name: inception}
  optimizer: {name: sgd, lr: 0.1, momentum: 0.9, schedule: {name: exponential, gamma: 0.97, every: 0.01}}
  exchange: {method: none}
  train: {steps: 20000}
  run: {workers: 1, log_every: 20, tensorboard: false}
rows:
  "4,000": {data: {train_samples: 4000}}
  "10,000": {data: {train_samples: 10000}}
  "50,000": {}
arms:
  none: {}
  SHADE: {regularizers: [{name: shade, weight: 1.0e-4}]}
control: none
scales:
  smoke: {over: {data: {batch_size: 8, train_samples: 100}, model: {width: 0.1}, train: {steps: 4}}, rows: ["4,000"]}
  cpu:
    rows: ["4,000"]
    change: {model: {width: 0.25}, train: {steps: 300}}
    less: an Inception of a quarter of the width, 300 steps, one seed.
  paper: {seeds: 3}
