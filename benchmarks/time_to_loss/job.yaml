# The job that the sweeps in this folder vary: gosgd train job.yaml data.path=tinyshakespeare.txt
extends: gpt
data: {context: 32, batch_size: 4, test_tokens: 8192}
model: {layers: 2, width: 48}
optimizer: {lr: 0.032}
exchange: {method: gosgd, rho: auto, compress: modulo}
train: {steps: 400, sampling: independent}
run: {workers: 8, log_every: 100, eval_every: 10, eval_samples: null, tensorboard: false}
# A link carries 0.03 model copies per step, so a float32 all-reduce takes 58 steps.
simulate: {step_time: 1s, model_size: 500MB, bandwidth: 120Mbit/s, latency: 20ms}
