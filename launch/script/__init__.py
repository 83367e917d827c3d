"""Jobs that run a user's script (`gosgd run`)."""
