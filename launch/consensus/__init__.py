"""Consensus error of methods, simulated and live: `gosgd consensus`."""
