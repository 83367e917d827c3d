"""Fixtures that run scripts on GPUs, and provide reference runs under torchrun."""

import functools

import pytest
from script_jobs import Job


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


@pytest.fixture(scope="session")
def with_torchrun(tmp_path_factory):
    """Return a function that runs a script's command line under torchrun and caches the resulting `Job`."""
    return functools.cache(lambda words: Job(tmp_path_factory.mktemp("torchrun")).under_torchrun(words))
