"""Assigns each group of runs a colour, used consistently in the report's tables and plots."""

import colorsys

_PALETTE = ("1f77b4", "ff7f0e", "2ca02c", "d62728", "9467bd", "8c564b", "e377c2", "3a3a3a", "bcbd22", "17becf")
PALETTE_SIZE = len(_PALETTE)
"""Number of easily distinguishable colours, and thus the maximum number of coloured curves in one plot."""
_GOLDEN_RATIO = 0.618034


def group_color(number: int) -> str:
    """Return the plot colour with this index as `#rrggbb`. After ten colours, the hues repeat in other shades."""
    palette_cycle, index = divmod(number, PALETTE_SIZE)
    hue, lightness, saturation = colorsys.rgb_to_hls(*(channel / 255 for channel in bytes.fromhex(_PALETTE[index])))
    lightness += 0.36 * ((0.5 + palette_cycle * _GOLDEN_RATIO) % 1 - 0.5)
    return "#" + bytes(round(255 * channel) for channel in colorsys.hls_to_rgb(hue, lightness, saturation)).hex()
