"""Entry points of the processes that train or serve."""
