"""Start and stop of workers."""
