"""`DataLoader` workers survive signals that are sent to every process of a job."""

import os
import signal
import subprocess
import sys
from functools import partial

import pytest
from support.remote_objects import PATIENCE_S
from torch.utils.data import DataLoader

from gosgd.trainers.data.sampling.loader_process import init_worker

STREAM = """
from gosgd.trainers import data
from gosgd.trainers.data.images.digits import DigitsConfig
stream = data.build(DigitsConfig(loader_workers=1)).batches(rank=0, world_size=1, seed=0)
next(stream)
"""


def test_dataloader_worker_survives_simultaneous_signals():
    """The signal arrives twice, because torchrun forwards the one that systemd has already sent to every process."""
    before = signal.signal(signal.SIGTERM, lambda *_: None)  # like a worker, which finishes its step first
    try:
        initialize = partial(init_worker, None, None)
        loader = DataLoader(range(20), num_workers=1, worker_init_fn=initialize, multiprocessing_context="fork")
        batches = iter(loader)
        next(batches)
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGTERM):
            os.kill(batches._workers[0].pid, number)
        assert len([*batches]) == 19
    finally:
        signal.signal(signal.SIGTERM, before)


@pytest.mark.slow
def test_script_exits_while_dataloader_worker_is_alive():
    assert subprocess.run([sys.executable, "-c", STREAM], timeout=PATIENCE_S, check=False).returncode == 0
