"""Number of CPUs that the processes of a job may use on this host."""

import contextlib
import os
from collections.abc import Iterator

from gosgd.utils.errors import UserError
from gosgd.utils.usable_memory import cgroup_files

CPUS = "GOSGD_CPUS"
"""Environment variable that limits a job's CPU count. Sweeps set it for concurrent runs."""
WORKERS_PER_CPU = 8
"""The default polling intervals and timeouts assume at most this many workers per CPU."""


def usable_processors() -> int:
    """Return the smallest of the CPU affinity (SLURM), the cgroup quotas (containers) and $GOSGD_CPUS.

    Raises:
        UserError: $GOSGD_CPUS is not a positive integer.
    """
    affinity = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1  # not on macOS
    cpu_limit = os.environ.get(CPUS) or str(affinity)
    if not cpu_limit.isdecimal() or int(cpu_limit) < 1:
        raise UserError(f"got {CPUS}={cpu_limit!r} in the environment, expected a number of CPUs such as 4")
    return min(affinity, int(cpu_limit), *_cgroup_cpu_quotas())


def oversubscription_factor(workers: int) -> float:
    """Return the multiplier (at least 1) for polling intervals and timeouts when the CPUs are oversubscribed."""
    return max(1.0, workers / (WORKERS_PER_CPU * usable_processors()))


def use_batch_scheduling() -> None:
    """Keep this process's threads, and those that it starts, from preempting a running thread when they wake up.

    gloo's network thread spins while a preempted thread holds its lock. With eight workers on two CPUs, that makes an
    all-reduce four times as expensive.
    """
    with contextlib.suppress(AttributeError, OSError):  # only Linux has this policy, and a sandbox may forbid it
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _cgroup_cpu_quotas() -> Iterator[int]:
    """Yield each cgroup quota in CPUs. It is rounded down, because exceeding it throttles all threads."""
    for file in cgroup_files("cpu", "cpu.max", "cpu.cfs_quota_us"):
        if not file.is_file():
            continue
        if file.name == "cpu.max":
            quota, period = file.read_text().split()
        else:
            quota, period = file.read_text().strip(), file.with_name("cpu.cfs_period_us").read_text()
        if quota.isdecimal():  # unlimited is "max" or -1
            yield max(1, int(quota) // int(period))
