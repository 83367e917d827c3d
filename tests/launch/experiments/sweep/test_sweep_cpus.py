"""The runs of a sweep divide the CPUs of the machine."""

import sys
from pathlib import Path

import pytest
from support.commands import gosgd
from support.launching import started
from support.loop_jobs import SIMULATED, write_jobs

from gosgd.launch.experiments.sweep.scheduler import Machine
from gosgd.launch.jobs.resources import GIB, Resources

MEETING = """
import time
from pathlib import Path
import loops

def main(worker):
    Path(f"started-{worker.seed}").touch()
    deadline = time.monotonic() + 30
    while worker.seed and not Path(f"started-{3 - worker.seed}").exists():
        assert time.monotonic() < deadline, "the other run has not started"
        time.sleep(0.05)
    assert worker.seed or not Path("started-1").exists(), "the first run's memory is unknown"
    loops.imitation(worker)
"""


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


def on_a_small_machine(arguments):
    sys.modules["matplotlib"] = None  # plots take seconds
    Machine.detect = lambda: Machine(cpus=2, memory=12 * GIB)
    return gosgd(arguments)


@pytest.mark.slow
def test_simulated_loops_train_side_by_side_once_their_memory_is_known(tmp_path):
    """Each run has as many workers as there are CPUs, and is first guessed to need 8 GiB."""
    write_jobs(tmp_path)
    Path(tmp_path, "meeting.py").write_text(MEETING)
    settings = "loop.yaml", "loop.name=meeting:main", "seed=0,1,2", SIMULATED, "run.restarts=0"
    with started(tmp_path, "sweep", *settings, program=on_a_small_machine) as process:
        _, error = process.communicate()
    assert process.returncode == 0, error
