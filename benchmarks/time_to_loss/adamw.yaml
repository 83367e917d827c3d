# language_model.yaml with AdamW. benchmarks/study has replaced it.
extends: language_model.yaml
optimizer.name: adamw
target: loss=2.5
tune: {optimizer.lr: [0.002, 0.004, 0.008]}
variants:
  Streaming DiLoCo:
    exchange: {compress: int2, tau: 4, blocks: 4}
  async_diloco:
    exchange: {bits: auto, period: auto}
  one worker: &lower {tune: {optimizer.lr: [0.001, 0.002, 0.004]}}
  no communication: *lower
