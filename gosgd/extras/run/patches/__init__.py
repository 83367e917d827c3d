"""Monkey patches for torch and other libraries. Each is installed once, and reports events to the `Strategy`."""
