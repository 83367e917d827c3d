"""Fixtures: a working directory with a small job, and worker processes."""

from support.fixtures import job, team  # noqa: F401
