title: Accuracy on a numeric table without normalization, with batch normalization and with VCL
source: Variance Constancy Loss paper, table 4, section 4.2
claim: VCL has most wins on 44 tables, for ReLU, ELU and SELU.
shows: table
across: activation
job:
  data: {name: table, path: table.npz, batch_size: 20}
  model: {name: mlp, hidden: [256, 256, 256, 256]}
  optimizer: {name: sgd, lr: 0.01, momentum: 0.9, schedule: {name: multistep, milestones: [0.4], gamma: 0.1}}
  exchange: {method: none}
  train: {steps: 25000, clip_layers: 1.0}  # 500 epochs of 1,000 samples
  run: {workers: 1, log_every: 50, tensorboard: false}
rows:
  ReLU: {}
  ELU: {model: {activation: elu}}
  SELU: {model: {activation: selu}}
arms:
  none: {}
  batch normalization: {model: {normalization: batch}}
  VCL: {regularizers: [{name: vcl, weight: 0.01, n: 10}]}
control: none
reported:
  what: "Reported are wins on 44 tables: how often a network had the lowest validation error of its row, ties counted for each"
  figures:
    ReLU: {none: 9, batch normalization: 15, VCL: 27}
    ELU: {none: 14, batch normalization: 16, VCL: 23}
    SELU: {none: 11, batch normalization: 15, VCL: 28}
scales:
  smoke: {over: {train: {steps: 10}}, rows: [ELU]}
  cpu:
    seeds: 3
    change: {train: {steps: 1000}}
    less: 1,000 steps; one table, which lies in the data root as table.npz; benchmarks.accuracy.tabular_data compares five of scikit-learn.
  paper: {seeds: 5}
