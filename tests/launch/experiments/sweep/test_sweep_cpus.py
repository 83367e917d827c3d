"""The runs of a sweep divide the CPUs of the machine."""

import pytest

from gosgd.launch.experiments.sweep.scheduler import Machine
from gosgd.launch.jobs.resources import Resources


@pytest.mark.parametrize(
    ("needs", "most_runs", "share"),
    [
        (Resources(cpus=4, memory=1, gpus=1), 20, 8),
        (Resources(cpus=4, memory=1, gpus=1), 2, 32),
        (Resources(cpus=4, memory=25, gpus=1), 20, 16),
        (Resources(cpus=4, memory=1, gpus=0), 20, 4),
        (Resources(cpus=80, memory=1, gpus=0), 20, 64),
    ],
)
def test_cpus_are_divided_among_concurrent_runs(needs, most_runs, share):
    assert Machine(cpus=64, memory=100, gpus=list("01234567")).cpus_per_run(needs, most_runs) == share
