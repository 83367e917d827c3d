"""Access to samples by index, their order for each worker, and splits."""
