"""`gosgd report`: generates an HTML report of one or more runs."""
