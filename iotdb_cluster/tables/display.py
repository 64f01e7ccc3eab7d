"""Renders the hidden storage paths of tables with the names that users know."""

from __future__ import annotations

from collections.abc import Iterable
from urllib.parse import unquote

from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.layout import STORAGE_NODES, field_series


class DisplayNames:
    """Formats the hidden database, device and series paths of the given tables for users."""

    def __init__(self, tables: Iterable[Table]) -> None:
        self._tables = {table.storage_path: table for table in tables}

    def of(self, path: str) -> str:
        """Return a name such as `db.cpu`, `db.cpu (host='a')` or `db.cpu.load (host='a')`. Tree paths are unchanged."""
        if not is_table_path(path):
            return path
        nodes = path.split(".")
        table = self._tables.get(".".join(nodes[:STORAGE_NODES]))
        if table is None:
            return "(dropped table)"
        name = ".".join([table.full_name, *(field.name for field in table.fields if nodes[-1] in field_series(field))])
        tags = [
            f"{sql_name(tag.name)}={quote_string(printable(unquote(node[1:])))}"
            for tag, node in zip(table.tags, nodes[STORAGE_NODES:], strict=False)
            if node.startswith("v")
        ]
        return f"{name} ({', '.join(tags)})" if tags else name
