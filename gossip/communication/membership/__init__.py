"""Members of a job: shared-memory directory, control words, liveness and published weights."""
