"""Sample indexing, per-worker shuffling, partitioning and train/test splits."""
