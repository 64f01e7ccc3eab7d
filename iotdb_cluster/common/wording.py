"""Formats counts for messages."""

from __future__ import annotations


def count_of(count: int, plural: str) -> str:
    """Return a count with a regular noun, which is given in the plural: `1 row`, `2,500 rows`."""
    return f"{count:,} {plural.removesuffix('s') if count == 1 else plural}"
