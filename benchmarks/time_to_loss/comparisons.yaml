# The engines that are compared, and the settings that are tried for each. comparisons.py explains the keys.

- table: target
  optimizer: muon
  engines:
    ddp: [{lr: 0.004}, {lr: 0.008}, {lr: 0.016}, {lr: 0.032}]
- table: target
  optimizer: adamw
  engines:
    ddp: [{lr: 0.002}, {lr: 0.004}, {lr: 0.008}]

# The time to DDP's loss with Muon

- table: times
  optimizer: muon
  scenario: equal
  engines:
    balanced_sync: []
    gosgd: &gossip [{lr: 0.016, rho: auto}]
    ddp: []
- table: times
  optimizer: muon
  scenario: unequal
  engines:
    # Equal parts and one worker alone are controls, which must lose.
    balanced_sync: [{lr: 0.016}, {lr: 0.016, split: equal}, {lr: 0.016, split: [1, 0, 0, 0]}]
    gosgd: *gossip
    ddp: []
    balanced: []
  real: [gosgd]
- table: times
  optimizer: muon
  scenario: changing
  engines: {balanced_sync: [], gosgd: *gossip, ddp: [], balanced: [], rebalanced: []}
  real: [gosgd]
- table: times
  optimizer: muon
  scenario: half_link
  engines: {async_diloco: &with_muon [{lr: 0.016}], ddp_float32: [], ddp: []}
- table: times
  optimizer: muon
  scenario: slow_link
  engines:
    async_diloco: [{lr: 0.016}, {lr: 0.016, length: 1.4}]
    # 13 steps is the shortest period that the link carries.
    diloco:
      - {lr: 0.016, period: 13, fragments: 13, outer_lr: 0.8, outer_momentum: 0.5}
      - {lr: 0.016, period: 13, fragments: 13, outer_lr: 0.8, outer_momentum: 0.5, length: 1.35}
      - {lr: 0.016, period: 13, fragments: 13, outer_lr: 1.0, outer_momentum: 0.25}
      - {lr: 0.008, period: 13, fragments: 13, outer_lr: 0.8, outer_momentum: 0.5}
    powersgd:
      - {lr: 0.016, rank: 1, accumulation: 2}
      - {lr: 0.008, rank: 4, accumulation: 4}
      - {lr: 0.016, rank: 4, accumulation: 4}
      - {lr: 0.032, rank: 16, accumulation: 8, length: 2}
    ddp: []
  real: [diloco]
- table: times
  optimizer: muon
  scenario: slowest_link
  engines:
    async_diloco: [{lr: 0.016}, {lr: 0.016, length: 2.5}]
    diloco:
      - {lr: 0.016, period: 128, fragments: 32, outer_lr: 0.8, outer_momentum: 0.5}
      - {lr: 0.016, period: 128, fragments: 32, outer_lr: 0.8, outer_momentum: 0.5, length: 4}
    powersgd: [{lr: 0.032, rank: 4, accumulation: 16, length: 1.5}]
    ddp: []
- table: times
  optimizer: muon
  scenario: killed
  engines:
    balanced_sync: []
    gosgd: *gossip
    torchft: [{lr: 0.016, time_limit_steps: 2}]
  real: [balanced_sync, gosgd, torchft]
- table: times
  optimizer: muon
  scenario: changing_killed
  engines: {balanced_sync: [], torchft: [{lr: 0.016, time_limit_steps: 0.5}]}
  real: [balanced_sync, torchft]

# The same with AdamW

- {table: times, optimizer: adamw, scenario: equal, engines: {balanced_sync: [], ddp: []}}
- table: times
  optimizer: adamw
  scenario: unequal
  engines: {balanced_sync: [], gosgd: [{lr: 0.004, rho: auto}], ddp: [], balanced: []}
- {table: times, optimizer: adamw, scenario: changing, engines: {balanced_sync: [], rebalanced: []}}
- table: times
  optimizer: adamw
  scenario: half_link
  engines: {async_diloco: &with_adamw [{lr: 0.004}], ddp_float32: [], ddp: []}
- table: times
  optimizer: adamw
  scenario: slow_link
  engines:
    async_diloco: *with_adamw
    diloco: &diloco_on_slow_link
      - {lr: 0.004, period: 13, fragments: 13, outer_lr: 0.8, outer_momentum: 0.5}
      - {lr: 0.004, period: 13, fragments: 13, outer_lr: 1.0, outer_momentum: 0.0}
      - {lr: 0.002, period: 13, fragments: 13, outer_lr: 1.0, outer_momentum: 0.0}
      - {lr: 0.008, period: 13, fragments: 13, outer_lr: 1.0, outer_momentum: 0.0}
    isoloco: &isoloco_on_slow_link
      - {lr: 0.004, period: 13, fragments: 8, outer_lr: 0.65, outer_momentum: 0.55}
    ddp: []
  real: [async_diloco]
- table: times
  optimizer: adamw
  scenario: slowest_link
  engines:
    async_diloco: *with_adamw
    diloco: &diloco_on_slowest_link
      - {lr: 0.004, period: 128, fragments: 32, outer_lr: 1.0, outer_momentum: 0.0}
      - {lr: 0.004, period: 128, fragments: 32, outer_lr: 0.8, outer_momentum: 0.5}
    isoloco: &isoloco_on_slowest_link [{lr: 0.004, period: 131, fragments: 8, outer_lr: 0.9, outer_momentum: 0.3}]
    ddp: []
# The rivals wait for the slowest worker, so that their link carries a period of 3 steps.
- table: times
  optimizer: adamw
  scenario: far_apart
  engines:
    async_diloco: *with_adamw
    diloco: [{lr: 0.004, period: 3, fragments: 3, outer_lr: 1.0, outer_momentum: 0.0, length: 1.6}]
    isoloco: [{lr: 0.004, period: 8, fragments: 8, outer_lr: 0.5, outer_momentum: 0.65, length: 0.7}]
- table: times
  optimizer: adamw
  scenario: killed
  engines: {balanced_sync: [], torchft: [{lr: 0.004, time_limit_steps: 2}]}
- table: times
  optimizer: adamw
  scenario: changing_killed
  engines: {balanced_sync: [], torchft: [{lr: 0.004, time_limit_steps: 0.5}]}

# The loss after DDP's steps. Gossip at a rho of 0.034 sends as much as async_diloco on the link of 0.01.

- {table: gaps, optimizer: muon, scenario: equal, engines: {gosgd: *gossip}}
- {table: gaps, optimizer: adamw, scenario: equal, engines: {gosgd: [{lr: 0.004, rho: auto}]}}
- table: gaps
  optimizer: adamw
  scenario: slow_link
  engines: {async_diloco: *with_adamw, diloco: *diloco_on_slow_link, isoloco: *isoloco_on_slow_link}
- table: gaps
  optimizer: adamw
  scenario: slower_link
  workers: 2
  engines:
    gosgd: &gossip_with_adamw [{lr: 0.004, rho: 0.034, wire_dtype: int8, blocks: 8}]
    async_diloco: *with_adamw
- table: gaps
  optimizer: adamw
  scenario: slower_link
  engines: {gosgd: *gossip_with_adamw}
- {table: gaps, optimizer: adamw, scenario: slower_link, engines: {async_diloco: *with_adamw}, seeds: [0, 1]}
- table: gaps
  optimizer: adamw
  scenario: slower_link
  workers: 8
  engines: {gosgd: *gossip_with_adamw, async_diloco: *with_adamw}
- table: gaps
  optimizer: adamw
  scenario: slowest_link
  engines: {async_diloco: *with_adamw, diloco: *diloco_on_slowest_link, isoloco: *isoloco_on_slowest_link}
- table: gaps
  optimizer: muon
  scenario: slower_link
  workers: 2
  engines:
    gosgd: &gossip_on_link [{lr: 0.016, rho: 0.034, wire_dtype: int8, blocks: 8}]
    async_diloco: *with_muon
- table: gaps
  optimizer: muon
  scenario: slower_link
  engines:
    gosgd:
      - {lr: 0.016, rho: 0.034, wire_dtype: int8, blocks: 8}
      - {lr: 0.016, rho: auto, wire_dtype: int8, blocks: 8}
    async_diloco: *with_muon
- table: gaps
  optimizer: muon
  scenario: slower_link
  workers: 8
  engines: {gosgd: *gossip_on_link, async_diloco: *with_muon}
- table: gaps
  optimizer: muon
  scenario: slowest_link
  engines:
    async_diloco: *with_muon
    diloco: [{lr: 0.016, period: 128, fragments: 32, outer_lr: 0.8, outer_momentum: 0.5}]

# Many hosts, each with the batch of one of four. The period of 12 is that of four workers on the link of 0.01.

- {table: target, optimizer: adamw, workers: 8, batches: 8, engines: {ddp: [{lr: 0.004}, {lr: 0.008}]}}
- {table: target, optimizer: adamw, workers: 16, batches: 16, engines: {ddp: [{lr: 0.004}]}}
- table: gaps
  optimizer: adamw
  scenario: slower_link
  workers: 8
  batches: 8
  engines: &many_hosts {gosgd: *gossip_with_adamw, async_diloco: *with_adamw}
- {table: gaps, optimizer: adamw, scenario: slower_link, workers: 16, batches: 16, engines: *many_hosts}
- table: gaps
  optimizer: adamw
  scenario: slow_link
  workers: 8
  batches: 8
  engines: {async_diloco: [{lr: 0.004, period: 12, bits: 1}]}

# The same with a million parameters

- {table: target, optimizer: adamw, large: true, engines: {ddp: [{lr: 0.002}]}}
- table: gaps
  optimizer: adamw
  scenario: slower_link
  large: true
  engines:
    async_diloco: [{lr: 0.002}]
    diloco: [{lr: 0.002, period: 39, fragments: 13, outer_lr: 1.0, outer_momentum: 0.0}]
- {table: target, optimizer: muon, large: true, engines: {ddp: [{lr: 0.008}]}}
- table: gaps
  optimizer: muon
  scenario: slower_link
  large: true
  engines:
    gosgd: [{lr: 0.008, rho: 0.034, wire_dtype: int8, blocks: 8}]
    async_diloco: [{lr: 0.008}]
