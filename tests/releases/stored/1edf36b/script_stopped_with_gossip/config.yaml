name: train_in_epochs
script:
  path: train_in_epochs.py
  is_module: false
  arguments:
  - '20'
run:
  dir: script_stopped_with_gossip
  workers: 2
  max_workers: 64
  restarts: 3
  grace_s: 30.0
  log_every: 50
  checkpoint_every_s: 600.0
  steps: auto
  group_size: 1
  exchange:
    method: gosgd
