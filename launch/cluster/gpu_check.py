"""Exits with code 2 unless the node has a usable GPU. Generated jobs run it where `run.device: cuda` is not set.

A user's script chooses its own device, and in a sweep another `run.device` would make another run.
"""

from __future__ import annotations

import sys

from gosgd.gossip.runtime.devices.device_assignment import require_gpu
from gosgd.launch.errors import DONE, report
from gosgd.utils.errors import UserError


def main() -> int:
    """Return the exit code."""
    try:
        require_gpu("a job that has requested GPUs", "generate the job without GPUs")
    except UserError as error:
        return report(error)
    return DONE


if __name__ == "__main__":
    sys.exit(main())
