"""Parses table cells as numbers, including decimal commas, thousands separators and currency symbols."""

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Literal

DecimalSeparator = Literal["point", "comma"]

BOOLEAN_VALUES = {"true": 1.0, "false": 0.0}
MISSING_MARKERS = ("?", "-", "na", "n/a", "#n/a", "nan", "null")
_MINUS_SIGN = "\N{MINUS SIGN}"
# Numbers with thousands separators, such as 1,234.5 and 1.234,5.
_THOUSANDS_PATTERNS = {
    "point": re.compile(r"[+-]?[1-9]\d{0,2}([,' ]\d{3})+(\.\d*)?"),
    "comma": re.compile(r"[+-]?[1-9]\d{0,2}([.' ]\d{3})+(,\d*)?"),
}
# Match only well-known currency codes, so that a product code such as `SKU 123` is not read as a price.
_CURRENCY_PATTERN = re.compile(r"[A-Z]{0,2}[$¥]|[¢£฿\u20a0-\u20c0]|USD|EUR|GBP|JPY|CNY|CHF|CAD|AUD|INR")
_AMOUNT_PATTERN = re.compile(r"(?P<before>[-+( ]*¤?[-+( ]*)(?P<digits>[.,]?\d([\d.,' ]*\d)?)(?P<after>[) ]*¤?[) ]*)")
"""Matches a monetary amount whose currency symbol has been replaced with the placeholder ¤."""
_SIGN_BY_NOTATION = {"": "", "+": "", "-": "-", "()": "-"}
"""Maps sign notations to a numeric sign. In accounting, parentheses mark a negative amount."""


def split_currency(cell: str) -> tuple[str, str]:
    """Split an amount such as `-$1,200.50` into `$` and `-1,200.50`. Other cells are unchanged and have no currency."""
    text = cell if cell.isascii() else unicodedata.normalize("NFKC", cell).replace(_MINUS_SIGN, "-")
    currency = _CURRENCY_PATTERN.search(text)
    if currency is None or not (amount := _AMOUNT_PATTERN.fullmatch(text.replace(currency[0], "¤", 1))):
        return "", cell
    sign = _SIGN_BY_NOTATION.get(re.sub("[¤ ]", "", amount["before"] + amount["after"]))
    return ("", cell) if sign is None else (currency[0], sign + amount["digits"])


def is_currency_amount(cell: str) -> bool:
    return bool(split_currency(cell)[0])


def parse_number(cell: str, decimal: DecimalSeparator | None) -> float | None:
    """Parse a cell as a float, or return None if it is not numeric.

    Args:
        decimal: the decimal separator. None means a decimal point without thousands separators.
    """
    if not cell.isascii():
        cell = unicodedata.normalize("NFKC", cell).replace(_MINUS_SIGN, "-")
    if decimal is not None and (thousands_match := _THOUSANDS_PATTERNS[decimal].fullmatch(cell)):
        cell = cell.replace(thousands_match[1][0], "")
    if decimal == "comma":
        if "." in cell:
            return None
        cell = cell.replace(",", ".")
    try:
        return float(cell)
    except ValueError:
        return None


def is_missing(cell: str) -> bool:
    return not cell or cell.lower() in MISSING_MARKERS


def is_number(cell: str) -> bool:
    """Return whether a cell is a number with either decimal separator, or an amount of money."""
    if parse_number(cell, None) is not None:
        return True
    return (
        parse_number(cell, "point") is not None or parse_number(cell, "comma") is not None or is_currency_amount(cell)
    )


def is_integer_literal(cell: str) -> bool:
    return cell.removeprefix("-").isdecimal()


def parse_integer(cell: str) -> int | None:
    """Return the value of a whole number in any notation, such as 7, 7.0, 7,00 or 7e0; None for other cells."""
    if is_integer_literal(cell):
        return int(cell)
    value = parse_number(cell.replace(",", "."), None)
    return int(value) if value is not None and value.is_integer() else None


def is_row_counter(cells: Sequence[str]) -> bool:
    """Return whether the cells of a column are consecutive whole numbers."""
    first_value = parse_integer(cells[0])
    return first_value is not None and all(parse_integer(cell) == first_value + row for row, cell in enumerate(cells))


def decimal_separator(cells: Iterable[str]) -> tuple[DecimalSeparator | None, str | None]:
    """Return (decimal separator that most cells use, None), or on a tie (None, a cell like `1,234` if there is one)."""
    net_votes_for_point = 0
    ambiguous = None
    for cell in cells:
        if cell.isdecimal():
            continue
        currency, digits = split_currency(cell)
        with_point, with_comma = parse_number(digits, "point"), parse_number(digits, "comma")
        if with_point is None or with_comma is None:
            net_votes_for_point += (with_point is not None) - (with_comma is not None)
        elif with_point != with_comma and ("," in cell or currency or ambiguous is None) and cell.lower() != "nan":
            ambiguous = cell
    if net_votes_for_point:
        return ("point" if net_votes_for_point > 0 else "comma"), None
    return None, ambiguous
