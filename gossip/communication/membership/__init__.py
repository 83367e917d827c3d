"""Job membership: the shared-memory directory, control blocks, failure detection and published weights."""
