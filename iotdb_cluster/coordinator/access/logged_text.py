"""Prepares the text of a statement for the audit log and the other logs."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from iotdb_cluster.common.limits import LOGGED_STATEMENT_CHARS_MAX
from iotdb_cluster.common.value_masking import without_values
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.tables.catalog import Category


def logged_text(catalog: TableCatalog, session: Session, text: str) -> str:
    """Return the beginning of a statement, without the values of fields and attributes."""

    def public_columns(names: Sequence[str]) -> set[str]:
        candidates = {*pairwise(names), *((session.database or "", name) for name in names)}
        tables = filter(None, (catalog.get(*candidate) for candidate in candidates))
        public, private = {"time"}, set[str]()
        for column in (column for table in tables for column in table.columns):
            (public if column.category in (Category.TIME, Category.TAG) else private).add(column.name.lower())
        return public - private

    return without_values(text[:LOGGED_STATEMENT_CHARS_MAX], public_columns if session.tables else None)
