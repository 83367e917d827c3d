"""Lines that a worker of a script shows on the launcher's terminal."""

from __future__ import annotations

import logging

NOTE = logging.WARNING - 1
"""Level of the lines that the launcher shows although they are no warnings."""
CONTINUES = "gosgd: the script continues"
"""Line in the standard error of a restarted script, after which it prints what its predecessor has not."""
