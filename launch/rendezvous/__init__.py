"""Where a job starts: on this host, in a running job, at an address that hosts join, or under torchrun."""
