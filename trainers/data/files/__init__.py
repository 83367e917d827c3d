"""File handling shared by all datasets: formats, compression, text encodings, folder listing and downloads."""
