"""Load balancing: measures each rank's speed, and offloads samples or micro-batches from slow to fast ranks."""
