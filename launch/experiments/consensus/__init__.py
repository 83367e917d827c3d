"""`gosgd consensus`: measures how far the workers' weights drift apart under each communication method."""
