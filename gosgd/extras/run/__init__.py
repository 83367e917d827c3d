"""What users' own scripts need to follow a job, whichever training loop they have."""
