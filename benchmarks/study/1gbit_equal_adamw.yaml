extends: adamw.yaml
name: 1gbit_equal_adamw
simulate: {bandwidth: 1Gbit/s, latency: 5ms}
