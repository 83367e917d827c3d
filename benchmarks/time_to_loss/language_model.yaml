# Equal workers with Muon: gosgd sweep language_model.yaml data.path=tinyshakespeare.txt
base: job.yaml
target: loss=2.2
tune:
  seed: [100]
  optimizer.lr: [0.016, 0.032, 0.064]
sweep:
  seed: [0, 1, 2]

variants:
  GoSGD:
    exchange: {method: gosgd, rho: auto, compress: modulo}
  # The exchange settings of the next two won a separate search.
  Streaming DiLoCo:
    exchange: {method: diloco, compress: sign, tau: 2, blocks: 2, overlap_steps: 1, outer_lr: 1, outer_momentum: 0}
  async_diloco:
    exchange: {method: async_diloco, bits: 1, period: 8}
  DDP:
    exchange: {method: fully_sync}
  one worker:
    exchange: {method: none}
    run: {workers: 1}
  no communication:  # the average of independent models is better if they move less
    exchange: {method: none}
    tune: {optimizer.lr: [0.002, 0.004, 0.008]}
