"""The key-value store through which the hosts of a job find each other."""
