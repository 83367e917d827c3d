extends: muon.yaml
name: 120mbit_equal_muon
simulate: {bandwidth: 120Mbit/s, latency: 20ms}
