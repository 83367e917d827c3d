"""Exits with code 2 unless the node has a usable GPU.

Generated cluster jobs run this check when they cannot set `run.device: cuda`: a user script selects its device itself,
and a sweep would treat a run with a changed `run.device` as a different run.
"""

from __future__ import annotations

import sys

from gosgd.gossip.runtime.devices.device_assignment import require_gpu
from gosgd.launch.errors import DONE, report_error
from gosgd.utils.errors import UserError


def main() -> int:
    try:
        require_gpu("a job that has requested GPUs", "generate the job without GPUs")
    except UserError as error:
        return report_error(error)
    return DONE


if __name__ == "__main__":
    sys.exit(main())
