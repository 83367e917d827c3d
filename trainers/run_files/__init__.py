"""Run directory layout, metric logging and the run summary."""
