"""Synchronous DDP training (`balanced_sync`) for scripts, with load balancing and restarts of failed ranks."""
