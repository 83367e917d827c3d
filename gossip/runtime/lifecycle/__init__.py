"""Worker startup and shutdown."""
