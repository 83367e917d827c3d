"""Weights that diverge: detection and recovery."""
