"""Fixtures that several folders share. Each conftest.py imports those that its tests need."""

import contextlib
import sys

import pytest
from support.launching import CONFIG, OWN, PARTS
from support.ports import free_port
from support.separate_host import Host
from support.workers import Team

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory


@pytest.fixture
def job(tmp_path, monkeypatch):
    """A working directory with a small job."""
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB", "PYTHONSAFEPATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (tmp_path / "small.yaml").write_text(CONFIG)
    (tmp_path / "own.yaml").write_text(OWN)
    (tmp_path / "parts.py").write_text(PARTS)
    sys.modules.pop("parts", None)
    yield tmp_path
    sys.modules.pop("parts", None)


@pytest.fixture
def host(tmp_path):
    """Creates hosts."""
    with contextlib.ExitStack() as stack:

        def make(name, namespace=None):
            made = Host(tmp_path / name, namespace)
            stack.callback(made.remove)
            return made

        yield make


@pytest.fixture
def address():
    """A free address on the loopback interface."""
    with free_port() as port:
        yield f"127.0.0.1:{port}"


@pytest.fixture
def team():
    """Creates worker processes and ends them after the test."""
    teams = []

    def make(*arguments, **options):
        teams.append(Team(*arguments, **options))
        return teams[-1]

    yield make
    for one in teams:
        one.end()


@pytest.fixture(name="job")
def job_in_shared_memory():
    """The directory of a job of capacity three with one founder. It is `job` in a module that imports it."""
    directory = ShmDirectory.create(3, 1)
    yield directory
    directory.remove()
