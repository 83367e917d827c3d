# The GPT job of docs/results/compression.md: gosgd train modulo_gpt.yaml data.path=tinyshakespeare.txt
extends: gpt
data: {context: 32, batch_size: 4, test_tokens: 8192}
model: {layers: 2, width: 48}
optimizer: {lr: 0.032}
train: {steps: 400}
run: {workers: 4, log_every: 100, eval_every: 100, eval_samples: null, tensorboard: false}
simulate: {step_time: 1s, model_size: 500MB, bandwidth: 120Mbit/s, latency: 20ms}
exchange: {method: gosgd, rho: auto, compress: modulo}
