"""Runs an update rule on a worker: loading, optimizer hooks, communication and checkpointing."""
