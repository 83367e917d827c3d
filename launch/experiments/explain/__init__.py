"""`gosgd explain`: recommends a method for a cluster, and predicts a job's costs without training."""
