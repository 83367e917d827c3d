"""The `Worker` that connects a training loop to the worker's services. Start at `worker.py`."""
