"""Recovery after a death or a stop: checkpoints, the replay of the script, and state from a peer."""
