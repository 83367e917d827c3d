"""Runs the real recovery code of `gosgd run` in one process, with a fault at every event. Start with explorer.py."""
