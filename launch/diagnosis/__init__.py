"""Explains hangs and crashes: each process reports where it is, and the supervisor compares the reports."""
