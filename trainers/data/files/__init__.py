"""Reading of the user's files, whatever they hold: formats, compressions, encodings, folders and downloads."""
