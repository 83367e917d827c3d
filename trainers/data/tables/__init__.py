"""File readers for tabular datasets (`data.name=table`)."""
