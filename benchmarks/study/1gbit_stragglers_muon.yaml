extends: muon.yaml
name: 1gbit_stragglers_muon
simulate: {bandwidth: 1Gbit/s, latency: 5ms, jitter: 0.7}
