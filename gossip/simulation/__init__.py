"""Simulated time for the real workers of one host: step times, a network model, and a reproducible order of events."""
