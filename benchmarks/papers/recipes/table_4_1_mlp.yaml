# Table 4.2 binarizes a third ReLU, so the "three fully connected layers" of section 4.4.1 are hidden layers.
title: Test accuracy of the MLP on all of CIFAR-10 with each regularizer
source: Thesis, table 4.1, section 4.4.1
claim: SHADE gains 5.8 points, and weight decay and dropout about 2.
shows: table
across: network
job:
  data: {name: cifar10, root: data, batch_size: 128, augment: {crop: 28, flip: true}}
  model: {name: mlp, hidden: [512, 512, 512]}
  optimizer: {name: sgd, lr: 0.02, momentum: 0.9, schedule: {name: exponential, gamma: 0.97, every: 0.01}}
  exchange: {method: none}
  train: {epochs: 100}
  run: {workers: 1, log_every: 390, eval_every: 1950, tensorboard: false}
rows: {MLP: {}}
# VCL's paper clips each layer's gradient. Without that, runs with weights of 0.01 and 0.05 have diverged.
arms: {none: {}, weight decay: {}, dropout: {}, SHADE: {}, mean_square: {}, REVE: {}, VCL: {train: {clip_layers: 1}}}
control: none
search:
  # Fewer epochs alone would favour weak regularization, and fewer images alone strong regularization.
  change: {data: {train_samples: 20000}, train: {epochs: 60}, run: {eval_every: 0}}
  candidates:
    none:
      lr 0.01: {optimizer: {lr: 0.01}}
      lr 0.02: {optimizer: {lr: 0.02}}
      lr 0.1, decay 0.99: {optimizer: {lr: 0.1, schedule: {gamma: 0.99}}}  # section 4.4.1.1
    weight decay:
      "0.0005": {optimizer: {weight_decay: 0.0005}}
      "0.0015": {optimizer: {weight_decay: 0.0015}}
      "0.005": {optimizer: {weight_decay: 0.005}}
    dropout:
      p 0.1: {model: {dropout: 0.1}}
      p 0.3: {model: {dropout: 0.3}}
      p 0.5: {model: {dropout: 0.5}}
    SHADE:
      weight 0.00005: {regularizers: [{name: shade, weight: 0.00005}]}
      weight 0.0002: {regularizers: [{name: shade, weight: 0.0002}]}
      weight 0.001: {regularizers: [{name: shade, weight: 0.001}]}
    mean_square:
      weight 0.01: {regularizers: [{name: mean_square, weight: 0.01}]}
      weight 0.05: {regularizers: [{name: mean_square, weight: 0.05}]}
      weight 0.2: {regularizers: [{name: mean_square, weight: 0.2}]}
    REVE:
      weight 0.00002: {regularizers: [{name: reve, weight: 0.00002}]}
      weight 0.0001: {regularizers: [{name: reve, weight: 0.0001}]}
      weight 0.0005: {regularizers: [{name: reve, weight: 0.0005}]}
    VCL:
      weight 0.002: {regularizers: [{name: vcl, weight: 0.002}]}
      weight 0.01: {regularizers: [{name: vcl, weight: 0.01}]}
      weight 0.05: {regularizers: [{name: vcl, weight: 0.05}]}
also:
  table_4_2: [none]
  figure_5_1: [none, SHADE, REVE]
  figure_5_3: [none, SHADE, REVE]
paper:
  MLP: {none: 64.68, weight decay: 66.52, dropout: 66.70, SHADE: 70.45}
scales:
  smoke:
    arms: [none, REVE]
    over: {data: {batch_size: 16, train_samples: 100}, model: {width: 0.05}, train: {epochs: 1}, run: {log_every: 2, eval_every: 2}}
  cpu: {seeds: 3}
  paper: {seeds: 3}
