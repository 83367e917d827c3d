"""Fixtures: a working directory with a small job, worker processes, and network namespaces."""

from support.fixtures import job, team  # noqa: F401
from support.machines import machines  # noqa: F401
