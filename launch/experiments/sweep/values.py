"""Parses swept values on the command line in Hydra's syntax: `a,b`, `choice(a,b)` and `range(0,3)`."""

import math
import re
from decimal import Decimal
from typing import NamedTuple

from gosgd.utils.errors import ConfigError, clip
from gosgd.utils.secret_options import mask_secrets

MAX_RUNS = 10_000
_FUNCTION_PATTERN = re.compile(r"(choice|range|glob|interval|shuffle|sort|tag)\((.*)\)", re.DOTALL)
_NUMBER_PATTERN = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d{1,2})?")
# A quote that follows a letter is an apostrophe and does not start a quoted string.
_TOKEN_PATTERN = re.compile(r"""(?<!\w)'[^']*'|(?<!\w)"(?:\\.|[^"\\])*"|\\,|.""", re.DOTALL)


class Axis(NamedTuple):
    """One dimension of the sweep grid: a configuration key and its values."""

    key: str
    values: list[str]  # as YAML strings
    is_swept: bool = True  # False for a plain override, which all runs share
    place: str | None = None  # source file and line, or None for the command line


def parse_axis(argument: str) -> Axis:
    """Parse `key=a,b`. Commas in brackets or quotes, or after a backslash, belong to a value.

    Raises:
        ConfigError: the key or a value is missing, or a function is invalid.
    """
    location = f"override {clip(mask_secrets(argument), 80)!r}"
    key, separator, text = argument.partition("=")
    key = key.strip().lstrip("+")  # accept Hydra's `+key=value` syntax for adding a key
    if not separator or not key:
        raise ConfigError(f"{location}: expected KEY=VALUES without spaces, such as a.b.c=first,second")
    values = _split_values(text)
    call = _FUNCTION_PATTERN.fullmatch(text.strip())
    if call is None and len(values) == 1:
        return Axis(key, values, is_swept=False)
    if call is not None:
        values = _split_values(call[2])
        if call[1] == "range":
            values = _expand_range(values, location)
        elif call[1] != "choice":
            raise ConfigError(f"{location}: got {call[1]}(), expected a,b or choice(a,b) or range(start,stop,step)")
    if not all(values):
        raise ConfigError(f"{location}: got an empty value, expected one on each side of a comma; write null for none")
    return Axis(key, values)


def _split_values(text: str) -> list[str]:
    values = [""]
    bracket_depth = 0
    for token in _TOKEN_PATTERN.findall(text):
        if token in ("[", "{"):
            bracket_depth += 1
        elif token in ("]", "}"):
            bracket_depth -= 1
        if token == "," and bracket_depth == 0:
            values.append("")
        else:
            values[-1] += "," if token == "\\," else token
    return [value.strip() for value in values]


def _expand_range(arguments: list[str], location: str) -> list[str]:
    """Expand `range(start,stop,step)`, allowing non-integers. `Decimal` avoids values such as 0.30000000000000004."""
    if len(arguments) > 3 or not all(map(_NUMBER_PATTERN.fullmatch, arguments)):
        raise ConfigError(f"{location}: got invalid arguments for range(start,stop,step), expected 1 to 3 numbers")
    if len(arguments) == 1:
        arguments = ["0", *arguments]
    start, stop, step = map(Decimal, [*arguments, "1"][:3])
    num_values = max(0, math.ceil((stop - start) / step)) if step else 0
    if not 1 <= num_values <= MAX_RUNS:
        raise ConfigError(
            f"{location}: got {num_values:,} values from range(start,stop,step), expected 1 to {MAX_RUNS:,}; change the"
            " range (as in Python, it excludes stop)"
        )
    return [format(start + index * step, "f") for index in range(num_values)]
