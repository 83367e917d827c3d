name: gpt
seed: 0
data:
  batch_size: 4
  context: 8
  test_path: null
  test_fraction: 0.1
  test_tokens: 65536
  name: text
  path: text.txt
task: null
model:
  name: gpt
  layers: 1
  heads: 1
  width: 4
  context: null
  dropout: 0.0
optimizer:
  name: adamw
  lr: 0.008
  weight_decay: 0.1
  decay: weights
  schedule:
    name: cosine
    warmup: 2
    floor: 0.1
  beta1: 0.9
  beta2: 0.95
  eps: 1.0e-08
exchange:
  trace: 'off'
  method: gosgd
  rho: 0.1
  peers: exponential
  slots: 4
  blocks: 0
  patience: 50
  start_timeout_s: 120.0
  wire_dtype: float32
  max_bandwidth: null
  leave_host: 0.1
  memory: auto
regularizers: []
train:
  steps: 12
  epochs: null
  stop: total
  precision: auto
  compile: false
  channels_last: false
  profile: null
  grad_accum_steps: 1
  sampling: independent
  shard: 1
  threads: 1
  clip: 1.0
  clip_layers: null
  exchange_regularizer_state: false
run:
  dir: gpt
  workers: 2
  device: auto
  workers_per_device: auto
  max_workers: 64
  restarts: 3
  grace_s: 30.0
  log_every: 4
  checkpoint_every: 8
  eval_every: 6
  eval_samples: null
  tensorboard: false
  loggers: []
