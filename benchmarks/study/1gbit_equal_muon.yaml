extends: muon.yaml
name: 1gbit_equal_muon
simulate: {bandwidth: 1Gbit/s, latency: 5ms}
