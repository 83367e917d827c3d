"""What do gossip, the trainer and the regularizers cost on a GPU? `python -m benchmarks.gpu` measures it."""
