"""Runs the real recovery of scripts in one process, with a fault at every event. Start with explorer.py."""
