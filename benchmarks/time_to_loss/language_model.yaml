# The study of docs/results/language_model.md: gosgd sweep language_model.yaml data.path=tinyshakespeare.txt
base: gpt
data: {context: 32, batch_size: 4, test_tokens: 8192}
model: {layers: 2, width: 48}
train: {steps: 400}
run: {workers: 4, log_every: 100, eval_every: 10, eval_samples: null, tensorboard: false}
# A link carries 0.03 model copies per step, so a float32 all-reduce takes 50 steps.
simulate: {step_time: 1s, model_size: 500MB, bandwidth: 120Mbit/s, latency: 20ms}
target: loss=2.3
tune:  # three trials for every variant
  seed: [100]
  optimizer.lr: [0.016, 0.032, 0.064]
sweep:
  seed: [0, 1, 2]

variants:
  async_diloco:
    exchange: {method: async_diloco}
  GoSGD:
    exchange: {method: gosgd, rho: auto, wire_dtype: int8}
  DiLoCo:
    exchange:
      method: matrix
      schedule: complete
      tau: 25  # the all-reduce takes 6.7 steps
      rule: &diloco {name: "gosgd:DiLoCo", outer_lr: 0.8, outer_momentum: 0.5, bits: 4}
  # Update rules cannot overlap communication. This variant stands for a perfect overlap: it has the shortest period
  # that the link could carry, but its all-reduce takes no time and its result is not delayed.
  ideal DiLoCo:
    exchange: {method: matrix, schedule: complete, tau: 7, rule: *diloco}
    simulate: {bandwidth: null, latency: 0}
  streamed PerSyn:  # a block takes 2.9 steps, so the link is almost always busy and no worker waits
    exchange: {method: persyn, tau: 54, blocks: 18, overlap_steps: 3}
  DDP:
    exchange: {method: fully_sync}
  one worker:
    exchange: {method: none}
    run: {workers: 1}
    tune: {optimizer.lr: [0.008, 0.016, 0.032]}
  no communication:  # the average of independent models is better if they move less
    exchange: {method: none}
    tune: {optimizer.lr: [0.002, 0.004, 0.008]}
