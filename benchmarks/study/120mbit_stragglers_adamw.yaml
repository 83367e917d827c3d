extends: adamw.yaml
name: 120mbit_stragglers_adamw
simulate: {bandwidth: 120Mbit/s, latency: 20ms, jitter: 0.7}
# The row `this job`: a second baseline, because here a higher rank can beat the one that compare chooses.
exchange: {method: fully_sync, compress: {name: powersgd, rank: 8, dtype: bfloat16}}
