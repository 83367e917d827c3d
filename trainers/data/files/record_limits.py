"""Size and nesting limits for one record (a line, row or JSON value), which bound memory use while reading."""

from typing import Any

from gosgd.utils.errors import UserError

MAX_RECORD_SIZE = 32_000_000
"""Maximum record size in characters, or in bytes for Parquet and Arrow."""
MAX_NESTING_DEPTH = 100


def record_too_large_error(place: str, unit: str = "characters") -> UserError:
    return UserError(
        f"{place}: got a record of more than {MAX_RECORD_SIZE:,} {unit}, which is the limit; split it into several"
        " records"
    )


def nesting_too_deep_error(place: str) -> UserError:
    return UserError(
        f"{place}: got a record that is nested more than {MAX_NESTING_DEPTH} levels deep, which is the limit; repair or"
        " remove it"
    )


def is_too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(MAX_NESTING_DEPTH + 1):
        containers = [obj.values() if isinstance(obj, dict) else obj for obj in level if isinstance(obj, dict | list)]
        if not containers:
            return False
        level = [child for container in containers for child in container]
    return True
