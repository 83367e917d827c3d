# What micro-batches do for GoSGD with stragglers: wall_clock.py --sweep stragglers.
base: job.yaml
data: {context: 64, held_out: test}
model: {width: 128}
optimizer: {lr: 0.016}
train: {steps: 200}
run: {workers: 4, eval_every: 0, checkpoint_every: 0}
simulate: {step_time: 800ms, jitter: 0.7, model_size: null, latency: 0}
sweep:
  seed: [10, 11, 12]
  simulate.bandwidth: [1.2Mbit/s, 5Mbit/s]  # 1 and 4 messages per step
variants:
  one micro-batch: {}
  four micro-batches:
    data: {batch_size: 1}
    train: {grad_accum_steps: 4}
