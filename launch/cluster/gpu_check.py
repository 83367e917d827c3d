"""Exits with code 2 unless the node has a usable GPU.

SLURM and Kubernetes jobs run this check so that they do not silently train on the CPU. Forcing `run.device: cuda` is
not always possible: user scripts choose their own device, and sweeps treat a changed config as a different run.
"""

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
