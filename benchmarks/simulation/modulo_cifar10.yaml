# GoSGD with `modulo` in docs/results/time_to_accuracy.md: gosgd train modulo_cifar10.yaml data.root=DIR
# Tuning trials add seed=100 data.held_out=validation. Their final accuracy in %, at lr 0.1 unless stated:
#   GoSGD               63.5; lr 0.05: 62.8; lr 0.2: 62.6
#   PerSyn              63.9; lr 0.05: 63.1; lr 0.2: 63.0; int4 with tau 2 and 2 blocks: 63.4
#   PerSyn, stragglers  57.8; lr 0.05: 57.7; tau and overlap 1 (268 steps): 57.4; both 4 (420 steps): 57.2
#   async_diloco        66.2; lr 0.05: 65.7; lr 0.025: 64.5; lr 0.05, one bit, period 2, not orthogonalized: 49.6
name: cifar
data: {name: cifar10, batch_size: 16, balanced: true, augment: {crop: 28, flip: true}, eval_batch_size: 100}
model: {name: cnn, filters: [16, 16, 32], hidden: [64], normalization: batch}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, schedule: {name: cosine, warmup: 32}}
train: {steps: 512, channels_last: true}
run: {workers: 8, log_every: 64, eval_every: 512, tensorboard: false}
simulate: {step_time: 100ms, model_size: 100MB, bandwidth: 1Gbit/s, latency: 50us}
exchange: {method: gosgd, rho: auto, compress: modulo}
