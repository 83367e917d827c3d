"""Method traits: how the workers of each exchange method are connected and restarted."""
