"""`gosgd.train`: a YAML job that a script or a notebook starts."""
