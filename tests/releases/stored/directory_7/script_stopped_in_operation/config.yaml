name: train_with_average
script:
  path: train_with_average.py
  is_module: false
  arguments:
  - '8'
run:
  dir: script_stopped_in_operation
  workers: 2
  max_workers: 64
  restarts: 3
  grace_s: 30.0
  log_every: 50
  checkpoint_every_s: 600.0
  wait_for_restart_s: null
  steps: auto
  group_size: 1
  exchange:
    method: balanced_sync
