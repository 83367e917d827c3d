"""Human-readable formatting of byte counts."""


def size(count: float) -> str:
    """Format a byte count with three significant digits and a decimal unit, such as `1.17 MB`."""
    for unit, scale in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= 0.9995 * scale:  # 999.5 kB would be printed as 1000 kB
            return f"{count / scale:.3g} {unit}"
    return f"{count:.0f} B"
