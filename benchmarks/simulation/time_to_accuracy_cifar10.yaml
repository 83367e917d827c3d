# The CIFAR-10 study of docs/results/time_to_accuracy.md: gosgd sweep time_to_accuracy_cifar10.yaml data.root=DIR
# A variant is named "cluster, method".
name: cifar10
data: {name: cifar10, batch_size: 16, balanced: true, augment: {crop: 28, flip: true}, eval_batch_size: 100}
model: {name: cnn, filters: [16, 16, 32], hidden: [64], normalization: batch}
optimizer: {name: sgd, momentum: 0.9, nesterov: true, schedule: {name: cosine, warmup: 32}}
train: {steps: 512, channels_last: true, sampling: independent}
run: {workers: 8, log_every: 64, eval_every: 16, eval_samples: 2000, tensorboard: false}
simulate: {step_time: 100ms, model_size: 100MB, bandwidth: 400Gbit/s, latency: 50us}
target: accuracy=0.55
tune:
  seed: [100]
  optimizer.lr: [0.025, 0.05, 0.1]
sweep:
  seed: [0, 1, 2]

variants:
  # Sending is nearly free here, so every method exchanges after every step.
  equal workers, GoSGD:
    exchange: &gosgd {method: gosgd, rho: auto}
    tune: &extended_up {optimizer.lr: [0.025, 0.05, 0.1, 0.2]}
  equal workers, DDP:
    exchange: &ddp {method: fully_sync}
    tune: &high {optimizer.lr: [0.05, 0.1, 0.2]}
  equal workers, PerSyn:
    exchange: &persyn {method: persyn, tau: 1, blocks: "${exchange.tau}", overlap_steps: "${exchange.tau}"}
    tune: *extended_up
  equal workers, one-peer gossip:
    exchange: &one_peer
      {method: matrix, schedule: one_peer_exponential, tau: 1, blocks: "${exchange.tau}", overlap_steps: "${exchange.tau}"}
  equal workers, AD-PSGD:
    exchange: &ad_psgd {method: p2p}
    tune: *high
  equal workers, Downpour:
    exchange: &downpour {method: downpour, n_push: 1, n_fetch: 1, server_lr: 1}
    tune: &low {optimizer.lr: [0.00625, 0.0125, 0.025]}  # the server sums the updates of eight workers
  equal workers, EASGD:
    exchange: &easgd {method: easgd, mode: async, tau: 1}

  random stragglers, GoSGD: {simulate: &stragglers {jitter: 0.7}, exchange: *gosgd, tune: *extended_up}
  # The weights of synchronous methods do not depend on the cluster, so they keep the learning rate from above.
  random stragglers, DDP: {simulate: *stragglers, exchange: *ddp, optimizer: {lr: 0.1}, tune: &fixed {optimizer.lr: null}}
  random stragglers, PerSyn:
    simulate: *stragglers
    exchange: *persyn
    optimizer: {lr: 0.1}
    tune: &periods {optimizer.lr: null, exchange.tau: [1, 2, 4]}
  random stragglers, one-peer gossip: {simulate: *stragglers, exchange: *one_peer, optimizer: {lr: 0.05}, tune: *periods}
  random stragglers, AD-PSGD: {simulate: *stragglers, exchange: *ad_psgd, tune: *high}
  random stragglers, Downpour: {simulate: *stragglers, exchange: *downpour, tune: *low}
  random stragglers, EASGD: {simulate: *stragglers, exchange: *easgd}

  slow link, GoSGD:
    simulate: &slow {bandwidth: 1Gbit/s}
    exchange: *gosgd
    tune: &extended_down {optimizer.lr: [0.0125, 0.025, 0.05, 0.1]}
  slow link, DDP: {simulate: *slow, exchange: *ddp, optimizer: {lr: 0.1}, tune: *fixed}
  # These two periods fill the link: a copy takes 8 steps, and an all-reduce 14.
  slow link, PerSyn:
    simulate: *slow
    exchange: &slow_persyn {method: persyn, tau: 14, blocks: 14, overlap_steps: 1}
  slow link, one-peer gossip:
    simulate: *slow
    exchange: &slow_one_peer {method: matrix, schedule: one_peer_exponential, tau: 8, blocks: 8, overlap_steps: 1}
    tune: *extended_down
  slow link, AD-PSGD: {simulate: *slow, exchange: *ad_psgd, tune: *extended_down}
  # Ranked separately, because the methods above send float32.
  slow link, GoSGD with int8:
    simulate: *slow
    exchange: &int8 {method: gosgd, rho: auto, compress: int8}

  slow link and stragglers, GoSGD: {simulate: &both {bandwidth: 1Gbit/s, jitter: 0.7}, exchange: *gosgd}
  slow link and stragglers, DDP: {simulate: *both, exchange: *ddp, optimizer: {lr: 0.1}, tune: *fixed}
  slow link and stragglers, PerSyn:
    simulate: *both
    exchange: *slow_persyn
    tune: {optimizer.lr: [0.025, 0.05, 0.1], exchange.overlap_steps: [1, 2, 4, 8]}
  slow link and stragglers, one-peer gossip:
    simulate: *both
    exchange: *slow_one_peer
    tune: {optimizer.lr: [0.0125, 0.025, 0.05], exchange.overlap_steps: [1, 2, 4, 8]}
  slow link and stragglers, AD-PSGD: {simulate: *both, exchange: *ad_psgd, tune: *extended_down}
  slow link and stragglers, GoSGD with int8: {simulate: *both, exchange: *int8, tune: *extended_up}

  # These variants have fixed settings. modulo_cifar10.yaml runs a single tuning trial.
  slow link, compressed GoSGD: &modulo
    {simulate: *slow, exchange: {method: gosgd, rho: auto, compress: modulo}, optimizer: {lr: 0.1}, tune: *fixed}
  slow link, compressed PerSyn: {<<: *modulo, exchange: {method: persyn, compress: int2, tau: 1, overlap_steps: 1}}
  slow link, async_diloco: &diloco {<<: *modulo, exchange: {method: async_diloco}}
  slow link and stragglers, compressed GoSGD: {<<: *modulo, simulate: *both}
  slow link and stragglers, compressed PerSyn:
    <<: *modulo
    simulate: *both
    exchange: {method: persyn, compress: int2, tau: 2, overlap_steps: 2}
    train: {steps: 352}  # as long as 512 steps without waiting
  slow link and stragglers, async_diloco: {<<: *diloco, simulate: *both}

  controls, one worker:
    exchange: &none {method: none}
    train: {steps: 2048}  # 512 steps end far below the target
    run: {workers: 1, eval_every: 64}
    tune: {optimizer.lr: [0.00625, 0.0125, 0.025, 0.05]}
  controls, no communication:
    exchange: *none
    run: {eval_every: 64}
    tune: {optimizer.lr: [0.0015625, 0.003125, 0.00625, 0.0125]}
