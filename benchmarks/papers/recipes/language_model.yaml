title: The recipe gpt on Tiny Shakespeare
source: A GPT with 0.8M parameters, two workers, byte by byte
claim: Held-out loss of the consensus model in nats per byte after 400 steps.
shows: comparison
measure: points
better: low
across: steps
control: fully_sync
panels: [[step, test_loss], [seconds_recorded, test_loss]]
job:
  data: {name: text, path: tinyshakespeare/input.txt, context: 64, batch_size: 32}
  model: {name: gpt, layers: 4, heads: 4, width: 128}
  optimizer: {name: adamw, lr: 0.008, beta2: 0.95, weight_decay: 0.1, decay: weights, schedule: {name: cosine, warmup: 40, floor: 0.1}}
  exchange: {method: gosgd, rho: 0.1}
  train: {steps: 400, clip: 1.0}
  run: {workers: 2, log_every: 20, eval_every: 50, tensorboard: false}
rows:
  fully_sync: {exchange: {method: fully_sync}}
  persyn: {exchange: {method: persyn, rho: 0.1}}
  gossip: {}
  gossip_bfloat16: {exchange: {wire_dtype: bfloat16}}
arms:
  "400": {}
scales:
  smoke: {over: {data: {path: null, batch_size: 4}, train: {steps: 10}, optimizer: {schedule: {warmup: 2}}, run: {log_every: 5, eval_every: 5}}, rows: [fully_sync, gossip]}
  cpu: {seeds: 3}
  paper: {seeds: 3}
short: gossip and PerSyn are within 0.02 nats of `fully_sync`
