"""Users' scripts under `gosgd run`, beside DDP: unequal workers, and killed ones."""
