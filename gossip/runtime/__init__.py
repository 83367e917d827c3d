"""What every method needs around its algorithm: the job, devices, start-up, shutdown and recovery."""
