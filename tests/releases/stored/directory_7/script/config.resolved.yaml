name: train
script:
  path: train.py
  is_module: false
  arguments:
  - '12'
run:
  dir: script
  workers: 2
  max_workers: 64
  restarts: 3
  grace_s: 30.0
  log_every: 4
  checkpoint_every_s: 600.0
  wait_for_restart_s: null
  steps: auto
  group_size: 1
  exchange:
    method: gosgd
