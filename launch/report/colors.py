"""The colours of groups, which the tables and all plots of a report share."""

from __future__ import annotations

import colorsys

_PALETTE = ("1f77b4", "ff7f0e", "2ca02c", "d62728", "9467bd", "8c564b", "e377c2", "3a3a3a", "bcbd22", "17becf")
DISTINCT = len(_PALETTE)
"""Number of consecutive colours that a reader can tell apart. A plot has no more groups than this."""
_GOLDEN_RATIO = 0.618034


def color_of(number: int) -> str:
    """Return a colour as `#rrggbb`. After the first ten, their hues return lighter or darker."""
    turn, index = divmod(number, DISTINCT)
    hue, lightness, saturation = colorsys.rgb_to_hls(*(part / 255 for part in bytes.fromhex(_PALETTE[index])))
    lightness += 0.36 * ((0.5 + turn * _GOLDEN_RATIO) % 1 - 0.5)
    return "#" + bytes(round(255 * part) for part in colorsys.hls_to_rgb(hue, lightness, saturation)).hex()
