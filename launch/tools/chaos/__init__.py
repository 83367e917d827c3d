"""Fault injection: `gosgd chaos`."""
