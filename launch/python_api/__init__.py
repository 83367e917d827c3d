"""`gosgd.train`: launches a YAML job from a script or notebook."""
