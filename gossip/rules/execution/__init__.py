"""Runs an update rule in a worker: its creation, its hooks in the optimizer, its messages and its state."""
