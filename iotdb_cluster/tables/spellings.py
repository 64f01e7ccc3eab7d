"""Finds the table or column that a case-sensitive name denotes. Stored names are in lower case."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.tables.catalog import Table, TableColumn


def stored_name(written: str, candidates: Iterable[Table | TableColumn]) -> str:
    """Return the stored name for a name that may have capitals. No candidate needs to have the returned name.

    That is the name in lower case, unless a sender's spelling was stored with a suffix: if `Battery` was written after
    `battery`, it denotes `battery__2`.
    """
    folded = written.lower()
    if folded == written:
        return written
    spelled = [each for each in candidates if each.spelling == written and each.name.startswith(folded)]
    return min(spelled, key=lambda each: (each.name != folded, each.id)).name if spelled else folded


def stored_full_name(written: str, tables: Iterable[Table]) -> str:
    """Return `stored_name` for the form `database.table`, in which commands name a table."""
    spelled = [
        table
        for table in tables
        if table.spelling and written.endswith(table.spelling)
        if written.lower() == f"{table.database}.{table.spelling.lower()}"
    ]
    if not spelled:
        return written.lower()
    return f"{spelled[0].database}.{stored_name(spelled[0].spelling or '', spelled)}"


def is_stored_apart(candidate: Table | TableColumn) -> bool:
    """Return whether a sender's spelling has capitals, and was stored with a suffix."""
    spelling = candidate.spelling or ""
    return spelling != spelling.lower() != candidate.name


def column_name(table: Table, written: str) -> str:
    """Return `stored_name` for a column of a table, which need not exist."""
    return stored_name(written, table.by_spelling.get(written, ()))


def written_column(table: Table, written: str) -> TableColumn | None:
    """Return the column to which a statement writes under a name. That can be the earlier name of a label."""
    return table.by_written_name.get(column_name(table, written))
