"""`gosgd compare`: `explain` chooses the settings of each method, a sweep trains them, and its report shows them."""
