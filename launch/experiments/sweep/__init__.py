"""`gosgd sweep`: runs a hyperparameter grid and collects the results in one directory."""
