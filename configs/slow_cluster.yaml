# Small GPT on eight simulated hosts with a slow network (for gosgd compare; no download).
# It is timed as GPT-2 (500 MB) on rented single-GPU hosts, whose step times vary by about 30%.
extends: gpt
name: slow_cluster
data: {context: 32, batch_size: 4, test_tokens: 8192}
model: {layers: 2, width: 48}
optimizer: {lr: 0.032, schedule: {warmup: 15}}
exchange: {method: gosgd, rho: auto, compress: modulo}
train: {steps: 150}
run: {workers: 8, eval_samples: null, tensorboard: false}
simulate: {step_time: 1s, jitter: 0.3, model_size: 500MB, bandwidth: 1Gbit/s, latency: 5ms}
