extends: muon.yaml
name: 120mbit_equal_muon
simulate: {bandwidth: 120Mbit/s, latency: 20ms}
# The row `this job`: a second baseline, because here a higher rank can beat the one that compare chooses.
exchange: {method: fully_sync, compress: {name: powersgd, rank: 8, dtype: bfloat16}}
