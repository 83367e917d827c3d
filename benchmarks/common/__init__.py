"""Code that several benchmarks share: options, reports, training loops and emulated networks. It has no commands."""
