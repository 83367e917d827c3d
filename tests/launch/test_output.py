"""Formatting of numbers with units."""

from hypothesis import given
from hypothesis import strategies as st

from gosgd.launch.output import metric_format, number
from gosgd.utils.byte_sizes import size


def test_sizes_have_three_digits_and_a_decimal_unit():
    given = {
        0: "0 B",
        999: "999 B",
        1000: "1 kB",
        361_200: "361 kB",
        999_600: "1 MB",
        65_536: "65.5 kB",
        2**34: "17.2 GB",
    }
    assert {count: size(count) for count in given} == given


@given(st.integers(0, 10**14))
def test_formatted_size_has_three_significant_digits_and_no_exponent(count):
    digits, unit = size(count).split()
    assert "e" not in digits
    assert abs(float(digits) * {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12}[unit] - count) <= 0.0051 * count


def test_an_exploded_loss_is_shown_in_scientific_notation():
    assert [number(loss, metric_format("loss")) for loss in (12.5, 7.35e24)] == ["12.5000", "7.350e+24"]
