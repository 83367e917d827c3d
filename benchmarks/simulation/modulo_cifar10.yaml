# GoSGD with `modulo` on a slow link: gosgd train modulo_cifar10.yaml data.root=DIR
# For a tuning trial, add seed=100 data.held_out=validation.
name: cifar
data: {name: cifar10, batch_size: 16, balanced: true, augment: {crop: 28, flip: true}, eval_batch_size: 100}
model: {name: cnn, filters: [16, 16, 32], hidden: [64], normalization: batch}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, schedule: {name: cosine, warmup: 32}}
train: {steps: 512, channels_last: true, sampling: independent}
run: {workers: 8, log_every: 64, eval_every: 512, tensorboard: false}
simulate: {step_time: 100ms, model_size: 100MB, bandwidth: 1Gbit/s, latency: 50us}
exchange: {method: gosgd, rho: auto, compress: modulo}
