# The MNIST study of docs/results/time_to_accuracy.md: gosgd sweep time_to_accuracy.yaml data.root=DIR
# A variant is named "cluster, method".
name: time_to_accuracy
data: {name: mnist, batch_size: 16}
model: {name: mlp, hidden: [64]}
optimizer: {name: sgd, momentum: 0.9, schedule: {name: cosine, warmup: 16}}
train: {steps: 256, sampling: independent}
run: {workers: 8, log_every: 64, eval_every: 8, tensorboard: false}
simulate: {step_time: 100ms, model_size: 100MB, bandwidth: 400Gbit/s, latency: 50us}
target: accuracy=0.93
tune:
  seed: [100]
  optimizer.lr: [0.025, 0.05, 0.1]
sweep:
  seed: [0, 1, 2]

variants:
  # The controls need more steps to reach the target at all, so they tune their duration in place of a period.
  controls, one worker:
    exchange: &none {method: none}
    run: {workers: 1, eval_every: 16}
    tune: {optimizer.lr: [0.0125, 0.025, 0.05], train.steps: [384, 512, 768]}
  controls, no communication:
    exchange: *none
    run: {eval_every: 16}
    tune: {optimizer.lr: [0.006, 0.0125, 0.025], train.steps: [512, 768, 1024]}

  one slow worker, DDP:
    simulate: &slow_worker {step_time: [0.1, 0.1, 0.1, 0.1, 0.1, 0.1, 0.1, 0.5]}
    exchange: &ddp {method: fully_sync}
    tune: &wide {optimizer.lr: [0.025, 0.05, 0.1, 0.2]}
  one slow worker, GoSGD: {simulate: *slow_worker, exchange: &gosgd {method: gosgd, rho: auto}}
  one slow worker, async EASGD: {simulate: *slow_worker, exchange: {method: easgd, mode: async, tau: 1}}
  one slow worker, Downpour:
    simulate: *slow_worker
    exchange: {method: downpour, n_push: 1, n_fetch: 1, server_lr: 1}
    optimizer: {momentum: 0}  # stale updates already overshoot
  one slow worker, balanced_sync: {simulate: *slow_worker, exchange: {method: balanced_sync}, tune: *wide}

  # Each of the 32 GPUs is a worker.
  four nodes, DDP:
    simulate: &flat {bandwidth: 10Gbit/s, intra_node_bandwidth: 300GB/s, workers_per_node: 8}
    run: {workers: 32, eval_every: 4}
    train: &short {steps: 128}
    exchange: *ddp
    tune: {optimizer.lr: [0.05, 0.1, 0.2]}
  four nodes, flat GoSGD:
    simulate: *flat
    run: {workers: 32, eval_every: 4}
    train: *short
    exchange: *gosgd
    tune: {optimizer.lr: [0.05, 0.1, 0.2]}
  # Each node is a worker. One process computes its whole batch, where a cluster would use `train.replicate: 8`.
  four nodes, hierarchical GoSGD:
    simulate: &link {bandwidth: 10Gbit/s}
    data: &node_batch {batch_size: 128}
    run: &nodes {workers: 4, eval_every: 4}
    train: *short
    exchange: *gosgd
    tune: {optimizer.lr: &high [0.05, 0.1, 0.2, 0.4]}
  four nodes, hierarchical overlapped one-peer:
    simulate: *link
    data: *node_batch
    run: *nodes
    train: *short
    exchange: {method: matrix, schedule: one_peer_exponential, tau: 1, overlap_steps: 1}
    tune: {optimizer.lr: *high}
  four nodes, hierarchical overlapped PerSyn:
    simulate: *link
    data: *node_batch
    run: *nodes
    train: *short
    exchange: {method: persyn, tau: 1, overlap_steps: "${exchange.tau}"}
    tune: {optimizer.lr: *high, exchange.tau: [1, 2, 4]}
  four nodes, hierarchical streamed PerSyn:
    simulate: *link
    data: *node_batch
    run: *nodes
    train: *short
    exchange: {method: persyn, tau: 2, blocks: 2, overlap_steps: 1}
    tune: {optimizer.lr: *high}
  four nodes, no communication between nodes:
    {data: *node_batch, run: *nodes, exchange: *none, tune: {train.steps: [128, 256, 384]}}
