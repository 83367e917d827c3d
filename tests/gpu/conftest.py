"""Fixtures: jobs of scripts on GPUs, and their references under torchrun."""

import functools

import pytest
from script_jobs import Job


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


@pytest.fixture(scope="session")
def with_torchrun(tmp_path_factory):
    """Returns the job of a script and its arguments under torchrun, which is made when a test first needs it."""
    return functools.cache(lambda words: Job(tmp_path_factory.mktemp("torchrun")).under_torchrun(words))
