"""Constants for the messages that a script's worker prints on the launcher's terminal."""

import logging

NOTE = logging.WARNING - 1
"""Log level for messages that the launcher prints even though they are not warnings."""
CONTINUES = "gosgd: the script continues"
"""Marker in a restarted script's stderr. The output after it is new, not a repeat of the previous process's output."""
