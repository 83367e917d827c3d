"""Central variable of asynchronous EASGD and Downpour: server, clients and protocol."""
