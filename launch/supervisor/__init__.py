"""The supervisor of one host: it starts the processes of a job, restarts them, and shows their progress."""
