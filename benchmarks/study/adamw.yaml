# muon.yaml with AdamW.
extends: muon.yaml
name: adamw
optimizer: {name: adamw, lr: 6e-4, beta2: 0.99, schedule: {name: cosine, warmup: 500, floor: 0.01}}
