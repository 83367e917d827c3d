"""Software that some tests need, but that `make test` does not install. CI installs it and sets GOSGD_TEST_ALL."""

import os
import shutil
from importlib.util import find_spec

import pytest
from support.hosts import why_no_network


def _missing(what):
    if os.environ.get("GOSGD_TEST_ALL"):
        pytest.fail(f"got no {what}, expected it because GOSGD_TEST_ALL is set; .ci/run installs it")
    pytest.skip(f"no {what}; .ci/run installs it")


def need_package(name):
    """Skip or fail the test if a package is not installed; the package is not imported."""
    found = find_spec(name)
    if found is None or found.origin is None:
        _missing(f"package {name}")


def need_program(name):
    """Skip or fail the test if a program is not in PATH."""
    if shutil.which(name) is None:
        _missing(f"program {name}")


def need_several_hosts():
    """Skip or fail the test if this machine cannot act as several hosts."""
    if reason := why_no_network():
        _missing(f"test hosts ({reason})")


def need_chromium():
    """Return the path of Chromium or Chrome. Skip or fail the test if neither is in PATH."""
    for name in ("chromium", "chromium-browser", "google-chrome"):
        if path := shutil.which(name):
            return path
    return _missing("Chromium")
