"""Fixture: a working directory with a small job."""

import contextlib
import sys

import pytest
from launching import CONFIG, OWN, PARTS
from separate_host import Host
from support.ports import free_port


@pytest.fixture
def job(tmp_path, monkeypatch):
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
