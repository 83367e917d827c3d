"""Rounded messages between real workers, which all live in this process."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import gosgd
from gosgd.gossip.job import Job
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.gossip.queue import joining_and_leaving

ROUNDED = ["float16", "bfloat16"]


def make_model(dtype=torch.float32):
    """A model with buffers, in which no length is a multiple of 64."""
    return nn.Sequential(nn.Linear(37, 50), nn.BatchNorm1d(50), nn.Linear(50, 3)).to(dtype)


@pytest.fixture
def workers():
    """Start a worker for each set of options, and give them different weights."""
    directories = []
    made = []

    def start(*options, model=make_model):
        directory = JobDirectory.create(len(options) + 1, len(options))
        directories.append(directory)
        jobs = [Job(rank, len(options), rank, directory, supervised=True) for rank in range(len(options))]
        made.extend(gosgd.GoSGD(model(), job=job, **own) for job, own in zip(jobs, options, strict=True))
        with ThreadPoolExecutor(len(made)) as pool:
            [*pool.map(lambda worker: worker.start(), made)]
        for worker in made:
            worker.queue.discover()
            worker.flat.vector.normal_()
        return made

    yield start
    for worker in made:
        worker.abandon()
    for directory in directories:
        directory.remove()


@pytest.mark.parametrize("wire_dtype", ROUNDED)
def test_a_leaving_worker_hands_over_exact_weights(workers, wire_dtype):
    heir, leaving = workers(*[{"wire_dtype": wire_dtype, "blocks": 3}] * 2)
    expected = heir.flat.vector.lerp(leaving.flat.vector, 0.5)
    joining_and_leaving.leave(leaving.queue, 0)
    assert heir.queue.poll() == 3
    assert torch.equal(heir.flat.vector, expected)
