"""Fixtures for tests of the central variable."""

import pytest

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory


@pytest.fixture
def job():
    """The directory of a job of capacity three with one founder."""
    directory = ShmDirectory.create(3, 1)
    yield directory
    directory.remove()
