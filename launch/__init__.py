"""Job launching: the command-line interface, worker entry points, and the per-host supervisor."""
