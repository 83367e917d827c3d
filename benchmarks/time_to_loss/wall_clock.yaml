# The jobs of wall_clock.py. `gosgd sweep` simulates them, with our `diloco` in place of torchft's.
base: job.yaml
data: {context: 64}
model: {width: 128}
run: {workers: 4, eval_every: 0}
simulate: {step_time: 400ms, model_size: null, bandwidth: 1.2Mbit/s, latency: 0}
sweep:
  seed: [0, 1, 2]

variants:
  torchft:
    exchange: {method: diloco, tau: 56, blocks: 7, overlap_steps: 7, outer_lr: 1, outer_momentum: 0.5, alpha: 0}
    optimizer: {lr: 0.008}
  # The next three take the fewest steps, in multiples of 25, that reach torchft's loss.
  GoSGD:
    train: {steps: 250}
  Streaming DiLoCo:
    exchange: {method: diloco, compress: sign, tau: 2, blocks: 2, overlap_steps: 1, outer_lr: 1, outer_momentum: 0}
    train: {steps: 225}
  one worker:
    exchange: {method: none}
    optimizer: {lr: 0.008}
    train: {steps: 450}
    run: {workers: 1}
  no communication:
    exchange: {method: none}
    optimizer: {lr: 0.004}
