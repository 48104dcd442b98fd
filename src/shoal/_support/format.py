"""Human-readable durations and sizes."""

from __future__ import annotations

import math


def format_duration(seconds: float | None, *, coarse: bool = False, unknown: str = "?") -> str:
    """Format a duration in its two largest units, or in one if ``coarse`` (for estimates).

    Example:
        >>> [format_duration(s) for s in (0.34, 171, 11_100, None)]
        ['0.34 s', '2 min 51 s', '3 h 5 min', '?']
        >>> [format_duration(s, coarse=True) for s in (0.34, 171, 11_100)]
        ['0.3 s', '3 min', '3.1 h']
    """
    if seconds is None or not math.isfinite(seconds):
        return unknown
    if seconds < 9.95:
        return f"{seconds:.2f} s" if seconds < 1 and not coarse else f"{seconds:.1f} s"
    whole, minutes, hours = round(seconds), round(seconds / 60), round(seconds / 3600)
    if whole < (120 if coarse else 60):
        return f"{whole} s"
    if coarse:
        if minutes < 120:
            return f"{minutes} min"
        return f"{seconds / 3600:.1f} h" if hours < 48 else f"{seconds / 86_400:.1f} d"
    if whole < 3600:
        return f"{whole // 60} min {whole % 60} s"
    if minutes < 24 * 60:
        return f"{minutes // 60} h {minutes % 60} min"
    return f"{hours // 24} d {hours % 24} h"


def format_bytes(count: float, *, decimal: bool = False) -> str:
    """Format a size in binary units, or in ``decimal`` units (for network traffic).

    Example:
        >>> format_bytes(512), format_bytes(3482), format_bytes(1_560_000, decimal=True)
        ('512 B', '3.4 KiB', '1.56 MB')
    """
    base = 1000 if decimal else 1024
    units = ["kB", "MB", "GB", "TB"] if decimal else ["KiB", "MiB", "GiB", "TiB"]
    unit = "B"
    while units and count >= base - 0.5:
        count, unit = count / base, units.pop(0)
    if unit == "B" or count >= 100:
        return f"{count:.0f} {unit}"
    return f"{count:.3g} {unit}" if decimal else f"{count:.1f} {unit}"
