title: Exchange methods on digits
source: 1,437 images of scikit-learn, a small convolutional network, four workers
claim: Accuracy of the consensus model after 200 steps.
shows: comparison
measure: points
control: fully_sync
panels: [[step, test_accuracy], [seconds_recorded, test_accuracy]]
job:
  data: {name: digits, batch_size: 16}
  model: {name: cnn, normalization: batch}
  optimizer: {name: sgd, lr: 0.1, weight_decay: 1.0e-4, schedule: {name: cosine}}
  exchange: {method: fully_sync}
  train: {steps: 200}
  run: {workers: 4, log_every: 20, eval_every: 40, tensorboard: false}
rows:
  fully_sync: {}
  gossip: {exchange: {method: gosgd, rho: 0.1, compensate: false}}
  gossip_adaptive: {exchange: {method: gosgd, rho: 0.1, peers: adaptive, compensate: false}}
  gossip_float16: {exchange: {method: gosgd, rho: 0.1, compress: float16, compensate: false}}
  gossip_bfloat16: {exchange: {method: gosgd, rho: 0.1, compress: bfloat16, compensate: false}}
scales:
  smoke: {over: {run: {workers: 2, log_every: 5, eval_every: 5}, train: {steps: 10}}, rows: [fully_sync, gossip]}
  cpu: {seeds: 5}
  paper: {seeds: 10}
