# Compares SparseLoCo and DiLoCo, both streamed, with three compressors on non-IID data and a simulated slow link.
# cd examples && gosgd sweep sparse_loco.yaml
base: digits
model: {name: mlp, hidden: [128]}
data: {partition: {name: dirichlet, alpha: 0.1}}
train: {steps: 200}
run: {workers: 4, eval_every: 8}
simulate: {step_time: 100ms, bandwidth: 100kbit/s, latency: 20ms}
target: accuracy=0.9
variants:
  SparseLoCo:
    exchange: {method: matrix, schedule: complete, tau: 8, blocks: 4, overlap_steps: 2, rule: "sparse_loco:SparseLoCo"}
  DiLoCo:
    exchange: {method: diloco, tau: 8, blocks: 4, overlap_steps: 2, outer_lr: 0.5, outer_momentum: 0.5}
sweep:
  exchange.compress: [{name: topk, fraction: 0.03}, int2, int4]
