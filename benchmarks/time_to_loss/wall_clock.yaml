# The jobs of wall_clock.py. `gosgd sweep` simulates them, with our `diloco` in place of torchft's.
base: job.yaml
data: {context: 64, held_out: test}
model: {width: 128}
run: {workers: 4, eval_every: 0, checkpoint_every: 0}  # torchft's job saves no checkpoints either
simulate: {step_time: 400ms, model_size: null, bandwidth: 1.2Mbit/s, latency: 0}
sweep:
  seed: [10, 11, 12]

# torchft takes 400 steps. Each other method takes the fewest steps, in multiples of 10, with which its simulated
# validation loss at seed 100 is at least 0.01 below torchft's 2.169. The margin is about the deviation between seeds.
variants:
  torchft: &torchft
    exchange: {method: diloco, tau: 56, blocks: 7, overlap_steps: 7, outer_lr: 1, outer_momentum: 0.5, alpha: 0}
    optimizer: {lr: 0.008}
  GoSGD:
    train: {steps: 210}
  Streaming DiLoCo:  # without an outer optimizer, which the tuning rejected, this is compressed PerSyn
    exchange: &persyn {method: diloco, compress: sign, tau: 2, blocks: 2, overlap_steps: 1, outer_lr: 1, outer_momentum: 0}
    train: {steps: 210}
  async_diloco: &async_diloco
    exchange: {method: async_diloco, period: 4, bits: 1}
    train: {steps: 250}
  one worker: &one_worker
    exchange: {method: none}
    optimizer: {lr: 0.008}
    train: {steps: 470}
    run: {workers: 1}
  no communication:
    exchange: {method: none}
    optimizer: {lr: 0.004}

  torchft with stragglers: {<<: *torchft, simulate: &stragglers {jitter: 0.7}}
  GoSGD with stragglers: {simulate: *stragglers, optimizer: {lr: 0.016}, train: {steps: 250}}
  Streaming DiLoCo with stragglers:
    simulate: *stragglers
    exchange: {<<: *persyn, blocks: 1, overlap_steps: 2}
    train: {steps: 230}
  async_diloco with stragglers: {<<: *async_diloco, simulate: *stragglers, train: {steps: 270}}
  one worker with stragglers: {<<: *one_worker, simulate: *stragglers}
