"""The table and the picture of the README: one unchanged script under `gosgd run`, beside torchrun and other rivals."""
