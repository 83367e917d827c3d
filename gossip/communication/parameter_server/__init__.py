"""Parameter server for asynchronous EASGD and Downpour: server, client and wire protocol."""
