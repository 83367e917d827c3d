# Five methods and two controls with stragglers, in simulated time (for gosgd sweep; no download).
name: stragglers
data: {name: digits, batch_size: 4, held_out: test}
model: {name: mlp, hidden: [128]}
optimizer: {name: sgd, lr: 0.3, schedule: {name: cosine, warmup: 10}}
train: {steps: 150, sampling: independent}  # the sampling with which the variants were tuned
run: {workers: 8, log_every: 25, eval_every: 5, tensorboard: false}
# Sending the 38 kB of this model takes about as long as a step, as for 12M parameters at 4 Gbit/s.
simulate: {step_time: 0.1, jitter: 0.7, bandwidth: 3Mbit/s, latency: 1ms}
target: accuracy=0.93
# Each method has the best of four settings on validation data.
variants:
  GoSGD: {exchange: {method: gosgd, rho: 0.2}}
  PerSyn: {exchange: {method: persyn, tau: 15}}
  fully synchronous: {exchange: {method: fully_sync}, optimizer.lr: 0.6}
  EASGD: {exchange: {method: easgd, tau: 15}}  # synchronous
  Downpour: {exchange: {method: downpour, n_push: 6, n_fetch: 6, server_lr: 1}, optimizer.lr: 0.04}
  one worker: {exchange: {method: none}, optimizer.lr: 0.2, run.workers: 1, train.steps: 400}
  no communication: {exchange: {method: none}, optimizer.lr: 0.2}
sweep:
  seed: [0, 1, 2]
