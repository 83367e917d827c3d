"""Implementations of the diagnostic commands: analyze, chaos, doctor, explain, preview and status."""
