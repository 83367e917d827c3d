"""Plans, starts and supervises the processes of `gosgd run`."""
