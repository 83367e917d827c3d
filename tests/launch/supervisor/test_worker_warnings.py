"""Warnings of workers and their `DataLoader` processes reach the terminal once."""

from pathlib import Path

import pytest
from support.launching import started

from gosgd.launch.supervisor.log_echo import LogEcho

NOISY = """
import logging
import os
import warnings

from parts import Points
from torch.utils.data import get_worker_info

warnings.simplefilter("always", UserWarning)


class Noisy(Points):
    def __getitems__(self, indices):
        if get_worker_info() is not None:
            logging.getLogger("mine").warning("from every loader")
            if os.environ.get("RANK") == "1":
                warnings.warn("from the loader of worker 1")
        return super().__getitems__(indices)


def points():
    text = "from the launcher and every worker"
    warnings.warn(text)
    return Noisy(64, 0), Points(8, 1)
"""


@pytest.mark.slow
def test_each_warning_is_shown_once(job):
    (job / "noisy.py").write_text(NOISY)
    data = "data={name: 'noisy:points', batch_size: 4, loader_workers: 1}"
    with started(job, "train", "own.yaml", data, "train={steps: 5, stop: each}") as process:
        _, err = process.communicate()
    assert process.returncode == 0, err
    for text in ("from every loader", "from the loader of worker 1", "from the launcher and every worker"):
        assert err.count(text) == 1, err


def test_repeated_warnings_are_suppressed_without_hiding_different_ones():
    texts = [f"images/{number}.png is damaged" for number in range(100)] + ["worker 0: no room", "worker 1: no room"]
    lines = [f"2025-01-01 10:00:00,000 WARNING {text}" for text in texts]
    *damaged, other = LogEcho(echo_all=False).select(lines, Path("stderr.log"))
    assert len(damaged) == 6
    assert damaged[-1].endswith("(similar messages go only to the logs, such as stderr.log)")
    assert other == "gosgd: warning: worker 0: no room"


@pytest.mark.slow
@pytest.mark.nightly
def test_sweep_deduplicates_warnings_across_runs(job):
    (job / "noisy.py").write_text(NOISY)
    data = "data={name: 'noisy:points', batch_size: 4, loader_workers: 1}"
    with started(job, "sweep", "own.yaml", data, "train.steps=2", "run.workers=1", "seed=0,1") as process:
        _, err = process.communicate()
    assert (process.returncode, err.count("from every loader")) == (0, 1), err
