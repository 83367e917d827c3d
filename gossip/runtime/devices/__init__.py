"""Device assignment, memory statistics and helpers for workers that span several processes."""
