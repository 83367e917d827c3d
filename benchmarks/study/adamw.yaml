# muon.yaml with AdamW.
extends: muon.yaml
name: adamw
optimizer: {name: adamw, lr: 0.008, beta2: 0.99, schedule: {name: cosine, warmup: 60, floor: 0.01}}
