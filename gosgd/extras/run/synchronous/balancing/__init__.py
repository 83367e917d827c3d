"""Measures the speed of each rank, decides whether to move work, and moves rows or whole batches."""
