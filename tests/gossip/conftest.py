"""Fixture that starts worker processes."""

from support.fixtures import team  # noqa: F401
