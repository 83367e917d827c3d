"""Detection of and recovery from diverged weights."""
