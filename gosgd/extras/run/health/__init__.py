"""Detects silent training problems: non-finite weights, weights that differ between ranks, and slow data loading."""
