title: GoSGD and EASGD at rho = 0.02 by the clock
source: Thesis, figure 2.5, section 2.5.2
claim: GoSGD is significantly faster than EASGD.
shows: curves
measure: points
panels: [[seconds, training_loss], [step, training_loss]]
job:
  data: {name: cifar10, root: data, batch_size: 16, augment: {crop: 28, flip: true}}
  model: {name: cnn}
  optimizer: {name: sgd, lr: 0.1, weight_decay: 1.0e-4}
  exchange: {method: none}
  train: {steps: 20000}
  run: {workers: 8, log_every: 100, eval_every: 500, eval_samples: 2000, tensorboard: false}
arms:
  GoSGD: {exchange: {method: gosgd, rho: 0.02, peers: uniform, compensate: false}}
  EASGD, synchronous: {exchange: {method: easgd, tau: 50}}
  EASGD, asynchronous: {exchange: {method: easgd, tau: 50, mode: async}}
scales:
  smoke: {over: {data: {batch_size: 8}, train: {steps: 10}, run: {workers: 2, log_every: 5, eval_every: 5}}}
  cpu:
    seeds: 3
    change: {model: {width: 0.5}, train: {steps: 1000, channels_last: true}, run: {log_every: 40, eval_every: 200}}
    less: half the width, 1,000 updates per worker, three seeds; eight workers share two cores, so there is no slow machine or network to wait for.
  paper: {seeds: 3}
short: "in part: GoSGD is slightly faster"
text: |
  GoSGD has the final training loss of synchronous EASGD after 800 steps and 34 s instead of 39 s. The gain is about the deviation
  of its times. A waiting worker leaves its core to another one here, so EASGD's waits cost nothing.
