extends: adamw.yaml
name: 120mbit_stragglers_adamw
simulate: {bandwidth: 120Mbit/s, latency: 20ms, jitter: 0.7}
