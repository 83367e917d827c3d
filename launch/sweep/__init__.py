"""`gosgd sweep`: the runs of all combinations of some settings, in one folder."""
