"""Method traits: how the workers of each exchange method start, resume, evaluate, stop and restart."""
