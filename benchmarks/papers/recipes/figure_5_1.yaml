title: Densities of coordinates of Z, the part of the representation that the classifier sees
source: Thesis, figure 5.1, section 5.2
claim: Each coordinate looks like a mixture of two modes, the more clearly the better the network classifies.
shows: densities
measure: densities
job:
  data: {name: cifar10, root: data, batch_size: 128, augment: {crop: 28, flip: true}}
  model: {name: mlp}
  optimizer: {name: sgd, lr: 0.02, momentum: 0.9, weight_decay: 5.0e-4, schedule: {name: exponential, gamma: 0.97, every: 0.01}}
  exchange: {method: none}
  train: {epochs: 100}
  run: {workers: 1, log_every: 20, tensorboard: false}
rows:
  ResNet: {model: {name: wide_resnet, depth: 28, k: 10}, optimizer: {lr: 0.1}}
  Inception: {model: {name: inception}, optimizer: {lr: 0.1}}
  AlexNet: {model: {name: alexnet}, optimizer: {lr: 0.05}}
  MLP: {}
scales:
  smoke: {over: {data: {batch_size: 16}, model: {width: 0.1}, train: {epochs: 0.1}}, rows: [MLP, AlexNet]}
  cpu:
    change: {data: {train_samples: 10000}, train: {epochs: 5}}
    rows: [Inception, AlexNet, MLP]
    over: {}
    less: 10,000 training images, 5 epochs, no ResNet.
  paper: {}
short: order agrees; two modes are hardly visible yet
text: |
  Agrees: the better a network classifies, the larger is the separation of its modes: Ashman's D is 1.4, 1.3 and 0.8
  (modes are clearly separated above 2). Disagrees: two modes are visible in only one of these eighteen densities
  (Inception, the first); the others have one mode, skewed or flattened. After 5 epochs on a fifth of the images, the
  errors of Inception and AlexNet are 26 and 29 points higher than in the thesis (table 5.1), so that modes that
  depend on good classification may not have formed yet. The MLP has two hidden layers,
  that of the thesis three.
