"""Fixtures shared by several test folders. Each conftest.py imports the ones that its tests need."""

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
    """Change to a temporary working directory that contains the files of a small job, and return it."""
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
    """Return a function that creates emulated hosts, which are removed after the test."""
    with contextlib.ExitStack() as stack:

        def make(name, namespace=None):
            made = Host(tmp_path / name, namespace)
            stack.callback(made.remove)
            return made

        yield make


@pytest.fixture
def address():
    """Reserve a free port on the loopback interface, and return its address."""
    with free_port() as port:
        yield f"127.0.0.1:{port}"


@pytest.fixture
def team():
    """Return a function that starts a `Team` of worker processes, which are ended after the test."""
    teams = []

    def make(*arguments, **options):
        teams.append(Team(*arguments, **options))
        return teams[-1]

    yield make
    for one in teams:
        one.end()


@pytest.fixture(name="job")
def job_in_shared_memory():
    """Return a shared-memory job directory for 1 initial worker and up to 3. Tests request this fixture as `job`."""
    directory = ShmDirectory.create(3, 1)
    yield directory
    directory.remove()
