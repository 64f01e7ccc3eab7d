"""Formats counts and sizes for messages."""

from __future__ import annotations

_SIZE_UNITS = ("KiB", "MiB", "GiB", "TiB")


def count_of(count: int, plural: str) -> str:
    """Return a count with a regular noun, which is given in the plural: `1 row`, `2,500 rows`."""
    return f"{count:,} {plural.removesuffix('s') if count == 1 else plural}"


def format_size(size: int) -> str:
    """Return a size in the largest unit that it reaches, but at least in KiB, such as "1.5 GiB"."""
    power = min(max(1, (size.bit_length() - 1) // 10), len(_SIZE_UNITS))
    return f"{size / 1024**power:.1f} {_SIZE_UNITS[power - 1]}"
