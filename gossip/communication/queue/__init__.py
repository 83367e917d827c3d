"""Message queue of GoSGD: protocol, mass, choice of peers, joining and leaving."""
