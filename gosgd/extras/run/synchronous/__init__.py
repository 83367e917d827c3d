"""Scripts with `balanced_sync`: DDP's steps among ranks that differ in speed, die and return."""
