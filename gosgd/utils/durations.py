"""Parses and formats durations, for all options and messages."""

import re
from collections.abc import Mapping

_SECONDS_PER_UNIT = {
    "h": 3600.0,
    **dict.fromkeys(("min", "m"), 60.0),
    **dict.fromkeys(("", "s", "sec"), 1.0),
    "ms": 1e-3,
    **dict.fromkeys(("us", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s"), 1e-6),
    "ns": 1e-9,
}
_SHOWN_FROM_S = {"h": 7200.0, "min": 999.5, "s": 0.9995, "ms": 0.9995e-3}  # 999.5 ms would be printed as 1000 ms
_QUANTITY_PATTERN = re.compile(r"((?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d{1,2})?)\s*(\D*)")


def parse_quantity(text: object, units: Mapping[str, float]) -> float | None:
    """Return a number times the value of the unit that follows it, or None if the text has another form."""
    match = _QUANTITY_PATTERN.fullmatch(str(text).strip())
    return float(match[1]) * units[match[2]] if match and match[2] in units else None


def parse_seconds(text: str) -> float | None:
    """Convert a duration such as `50ms`, `0.05`, `10m` or `1.5h` to seconds, or return None if it is not one."""
    return parse_quantity(text, _SECONDS_PER_UNIT)


def format_duration(seconds: float) -> str:
    """Format a duration with three significant digits, such as `14.8 ms`, `150 s` or `22.5 min`."""
    unit = next((unit for unit, start in _SHOWN_FROM_S.items() if seconds >= start), "us" if seconds else "s")
    value = seconds / _SECONDS_PER_UNIT[unit]
    return f"{value:,.0f} {unit}" if value >= 100 else f"{value:.3g} {unit}"
