"""Helpers for mixed precision, profiling and RNG state."""
