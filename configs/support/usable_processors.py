"""Number of processors that this process may use."""

import os


def usable_processors() -> int:
    """Processors that this process may use: a job of SLURM often has only a part of the machine."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1  # macOS has none
