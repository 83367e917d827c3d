# language_model.yaml with random stragglers.
extends: language_model.yaml
simulate: {jitter: 0.7}
variants:
  Streaming DiLoCo:
    exchange: &diloco {method: diloco, compress: sign, tau: 2, blocks: 1, overlap_steps: 2, outer_lr: 1, outer_momentum: 0}
  Streaming DiLoCo, 250 steps:  # its learning rate decays within the time that the asynchronous methods need
    exchange: *diloco
    train: {steps: 250}
    tune: &fixed {optimizer.lr: null}
  async_diloco:
    exchange: {bits: auto, period: auto}
  # Stragglers do not change the weights of these three, so they keep the learning rates of equal workers.
  DDP: {optimizer.lr: 0.032, tune: *fixed}
  one worker: {optimizer.lr: 0.032, tune: *fixed}
  no communication: {optimizer.lr: 0.004, tune: *fixed}
