"""Computes the average of the workers' weights (the consensus model) during training, from snapshots they share."""
