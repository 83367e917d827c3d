"""Simulates cluster timing for workers that run on one host: step times, network and deterministic event order."""
