"""How workers find each other and move bytes: membership, transports, message queues and the parameter server."""
