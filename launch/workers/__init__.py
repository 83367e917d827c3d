"""Entry points of the worker and parameter server processes."""
