title: Few samples of MNIST-M with and without SHADE
source: Thesis, figure 4.2a, section 4.4.3
claim: Below 1,000 samples SHADE gains 10 to 15 points.
shows: lines
across: training samples
job:
  data: {name: mnist_m, root: data, backgrounds: images, batch_size: 50, normalize: symmetric}
  model: {name: lenet, kernels: [5, 3, 3], pool: 2}
  optimizer: {name: adam, lr: 1.0e-3}
  exchange: {method: none}
  train: {steps: 2000}
  run: {workers: 1, log_every: 100, tensorboard: false}
rows:
  "100": {data: {train_samples: 100}}
  "250": {data: {train_samples: 250}}
  "500": {data: {train_samples: 500}}
  "1,000": {data: {train_samples: 1000}}
  "5,000": {data: {train_samples: 5000}}
  "10,000": {data: {train_samples: 10000}}
arms:
  none: {}
  SHADE: {regularizers: [{name: shade, weight: 1.0e-2}]}
  mean(y^2): {regularizers: [{name: mean_square, weight: 0.1}]}
control: none
scales:
  smoke: {over: {data: {batch_size: 10}, train: {steps: 10}}, rows: ["100", "250"]}
  cpu:
    seeds: 3
    rows: ["100", "250", "500", "1,000"]
    arms: [none, SHADE]
    change: {train: {steps: 500}}
    less: 500 steps, three seeds, weight 0.01 as chosen on a validation split by benchmarks.accuracy.small_sample.
  paper: {seeds: 5}
short: gains of 31 to 4 points; plain shrinkage gains about as much
text: |
  Agrees: SHADE gains more with fewer samples. Disagrees: the thesis claims 10 to 15 points below 1,000 samples. Here
  the gain is +18.1 at 250 and +9.2 at 500 samples, and twice the claim at 100, where the network without a
  regularizer has 31 %. At 1,000 samples a gain of 3.6 remains. The control mean(y^2), which does not estimate an
  entropy, gains as much as SHADE ([benchmarks](../../benchmarks/README.md#few-samples)): the gain
  comes from smaller activations. With pixels in [0, 1] instead of [-1, 1], some networks with SHADE stay at chance
  level for hundreds of steps.
