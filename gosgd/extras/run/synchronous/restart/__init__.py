"""Recovery from a worker failure or preemption: checkpoints, replay of the script, and state transfer from a peer."""
