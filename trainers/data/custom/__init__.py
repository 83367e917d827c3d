"""Data sets and DataLoaders of the user."""
