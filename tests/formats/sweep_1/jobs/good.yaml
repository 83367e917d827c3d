name: stored
seed: 0
data:
  held_out: test
  validation_fraction: 0.1
  partition: null
  batch_size: 32
  eval_batch_size: 1000
  train_samples: null
  normalize: true
  balanced: false
  loader_workers: 0
  augment:
    crop: null
    padding: 0
    flip: false
    min_area: null
  name: digits
task: null
model:
  name: mlp
  activation: relu
  slope: 0.01
  normalization: none
  dropout: 0.0
  width: 1.0
  classifier: linear
  match_parameters: true
  hidden:
  - 4
optimizer:
  name: sgd
  lr: 0.1
  weight_decay: 0.0
  decay: all
  schedule:
    name: constant
    warmup: 0
  momentum: 0.0
  nesterov: false
exchange:
  trace: 'off'
  method: gosgd
  rho: 0.5
  peers: exponential
  slots: 4
  blocks: 0
  patience: 50
  start_timeout_s: 120.0
  wire_dtype: float32
  max_bandwidth: null
  leave_host: 0.1
  memory: auto
  compensate: true
regularizers: []
train:
  steps: 60
  epochs: null
  stop: total
  precision: auto
  compile: false
  channels_last: false
  profile: null
  grad_accum_steps: 1
  sampling: independent
  shard: 1
  replicate: 1
  find_unused_parameters: false
  threads: 1
  clip: null
  clip_layers: null
  exchange_regularizer_state: false
run:
  dir: out/good
  workers: 1
  device: auto
  workers_per_device: auto
  max_workers: 64
  restarts: 3
  grace_s: 30.0
  log_every: 20
  checkpoint_every: 10
  eval_every: 0
  eval_at_start: null
  eval_samples: null
  tensorboard: false
  loggers: []
