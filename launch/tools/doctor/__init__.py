"""Checks of the machine: `gosgd doctor`."""
