"""`gosgd status`: reads the state of a job from its rendezvous store or its run directory."""
