"""Utilities for the exchanged weights: flattening, sharding, quantization, averaging and divergence checks."""
