"""Readers of the files of the data set `table`."""
