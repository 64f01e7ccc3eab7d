"""Formats numbers of bytes for the output of nodetool."""

from __future__ import annotations

_UNITS = ("KiB", "MiB", "GiB", "TiB")


def format_size(size: int) -> str:
    """Return a size in the largest unit that it reaches, but at least in KiB, such as "1.5 GiB"."""
    power = min(max(1, (size.bit_length() - 1) // 10), len(_UNITS))
    return f"{size / 1024**power:.1f} {_UNITS[power - 1]}"
