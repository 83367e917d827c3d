"""More steps for fast workers: when that is safe, and how samples and schedulers follow the job."""
