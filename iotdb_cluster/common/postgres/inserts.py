"""The parts of INSERT and COPY FROM that the PostgreSQL port passes to the coordinator."""

from __future__ import annotations

from typing import NamedTuple


class ConflictUpdate(NamedTuple):
    """ON CONFLICT (keys) DO UPDATE. `replaced` columns take the new value, and `coalesced` ones unless it is null."""

    keys: list[str]
    replaced: list[str]
    coalesced: list[str]


class TargetName(NamedTuple):
    """The table and the columns that a statement writes, as it names them. No `columns` means all."""

    qualifiers: list[str]
    table: str
    columns: list[str]
    conflict: ConflictUpdate | None = None


class TextValue(NamedTuple):
    """A value in text format, or None for null. `source` and `cast` are names in pg_type; `cast` may be empty."""

    text: str | None
    source: str
    cast: str = ""
