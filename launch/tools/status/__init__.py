"""`gosgd status`: the state of a job, from its address or its run directory."""
