"""Hang and crash diagnosis: each process reports its stack and state, and the supervisor compares the reports."""
