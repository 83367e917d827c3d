"""The usable CPU count respects the CPU affinity, cgroup quotas, and a run's share of the machine."""

import os

import pytest

from gosgd.utils import usable_memory
from gosgd.utils.errors import UserError
from gosgd.utils.usable_processors import CPUS, usable_processors

PERIOD = {"cpu/cpu.cfs_period_us": "100000"}


@pytest.mark.parametrize(
    ("group", "files", "share", "expected"),
    [
        ("0::/", {"cpu.max": "max 100000"}, "", 64),
        ("0::/", {"cpu.max": "850000 100000"}, "", 8),
        ("0::/", {"cpu.max": "10000 100000"}, "", 1),
        ("0::/", {"cpu.max": "800000 100000"}, "3", 3),
        ("0::/", {}, "100", 64),
        ("0::/pod/container", {"pod/cpu.max": "200000 50000", "pod/container/cpu.max": "max 100000"}, "", 4),
        ("3:cpu,cpuacct:/docker/hidden", {"cpu/cpu.cfs_quota_us": "600000", **PERIOD}, "", 6),
        ("3:cpu,cpuacct:/", {"cpu/cpu.cfs_quota_us": "-1", **PERIOD}, "", 64),
    ],
)
def test_cpu_count_is_minimum_of_affinity_cgroup_quota_and_env_limit(
    tmp_path, monkeypatch, group, files, share, expected
):
    for name, text in {"own": group, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(usable_memory, "_CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(usable_memory, "_PROC_CGROUP_FILE", tmp_path / "own")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(64))
    monkeypatch.setenv(CPUS, share)
    assert usable_processors() == expected


@pytest.mark.parametrize("share", ["0", "half"])
def test_invalid_cpu_count_environment_variable_is_rejected(monkeypatch, share):
    monkeypatch.setenv(CPUS, share)
    with pytest.raises(UserError, match="expected a number of CPUs"):
        usable_processors()
