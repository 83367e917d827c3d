"""Fixtures: a working directory with a small job, and emulated hosts."""

from support.fixtures import address, host, job  # noqa: F401
