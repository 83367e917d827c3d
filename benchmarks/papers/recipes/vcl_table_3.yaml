# The paper's text has n = 5, and its table n = 2. Its network averages the last 2x2 positions; this classifier reads all four.
title: Error on Tiny ImageNet without normalization, with batch normalization and with VCL
source: Variance Constancy Loss paper, table 3
claim: VCL has the lowest error, and batch normalization the highest.
shows: table
measure: error
better: low
across: activation
job:
  data:
    name: image_folder
    root: tiny-imagenet-200
    test_root: tiny-imagenet-200/val
    test_labels: val/val_annotations.txt
    size: 64
    batch_size: 250
    eval_batch_size: 250
    augment: {padding: 8, crop: 64, flip: true}
  model: {name: elu11, width: 2.0}
  optimizer:
    name: sgd
    lr: 0.05
    momentum: 0.9
    weight_decay: 1.0e-4
    schedule:  # 0.05, 0.02, 0.002, 0.0002: gamma is the fifth root of 0.1, and its square 0.4
      name: multistep
      milestones: [0.2, 0.2, 0.4, 0.4, 0.4, 0.4, 0.4, 0.72, 0.72, 0.72, 0.72, 0.72]
      gamma: 0.631
  exchange: {method: none}
  train: {epochs: 250, clip_layers: 1.0}
  run: {workers: 1, log_every: 20, tensorboard: false}
rows:
  ELU: {}
arms:
  none: {}
  bn: {model: {normalization: batch}}
  vcl (n = 2): {regularizers: [{name: vcl, weight: 0.01, n: 2}]}
control: none
paper:
  ELU: {none: 39.2, bn: 40.2, vcl (n = 2): 37.3}
scales:
  smoke: {over: {data: {batch_size: 10}, model: {width: 0.05}, train: {steps: 3}}}
  cpu:
    change: {model: {width: 0.25}, data: {train_samples: 10000, batch_size: 50}, train: {epochs: 5}}
    less: a network of an eighth of the width, 10,000 training images, batches of 50, 5 epochs, one seed.
  paper: {seeds: 3}
