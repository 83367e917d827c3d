"""The `gosgd` command-line interface."""
