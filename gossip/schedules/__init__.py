"""Topologies for the `matrix` method: built-in graphs, matrix files and user-defined functions."""
