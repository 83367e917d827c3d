# The job is that of the search in table_4_1_mlp, whose results are therefore the reference for these rows.
title: Validation accuracy of the MLP under other readings of the thesis
source: Thesis, table 4.1, section 4.4.1
claim: SHADE gains 5.8 points, and dropout 2.0.
shows: table
across: reading
job:
  data: {name: cifar10, root: data, batch_size: 128, augment: {crop: 28, flip: true}, train_samples: 20000, held_out: validation}
  model: {name: mlp, hidden: [512, 512, 512]}
  optimizer: {name: sgd, lr: 0.01, momentum: 0.9, schedule: {name: exponential, gamma: 0.97, every: 0.01}}
  exchange: {method: none}
  train: {epochs: 60}
  run: {workers: 1, log_every: 390, eval_every: 0, tensorboard: false}
rows:
  twice as many epochs: {train: {epochs: 120}}
  lr 0.1, decay 0.99: {optimizer: {lr: 0.1, schedule: {gamma: 0.99}}}
arms:
  none: {}
  dropout: {model: {dropout: 0.3}}
  SHADE: {regularizers: [{name: shade, weight: 0.0002}]}
control: none
scales:
  smoke: {over: {data: {batch_size: 16, train_samples: 100}, model: {width: 0.05}, train: {epochs: 1}}}
  cpu: {seeds: 1, less: "20,000 training images, and is scored on 5,000 validation images."}
  paper: {seeds: 3, over: {data: {train_samples: null}}}
