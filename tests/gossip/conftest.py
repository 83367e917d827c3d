"""Fixture: worker processes."""

from support.fixtures import team  # noqa: F401
