"""Runs a user's training loop (`loop:`) with the worker's services. Start at `worker.py`."""
