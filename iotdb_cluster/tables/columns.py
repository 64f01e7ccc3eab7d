"""Column definitions as a statement gives them."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.errors import semantic_error


@dataclass(frozen=True, slots=True)
class ColumnSpec:
    """A column definition as written in a statement.

    `spelling` is the name in its original case. `type` and `source` are None if the statement omits them.
    """

    spelling: str
    type: ClientType | None
    category: Category
    source: str | None = None
    comment: str | None = None

    @property
    def name(self) -> str:
        return self.spelling.lower()

    def column(self) -> TableColumn:
        """Return the catalog column, with its default type if none was written. Not for the fields of a view."""
        kind = self.type
        if kind is None and self.category is Category.FIELD:
            raise semantic_error(f"the FIELD column '{self.name}' needs a type")
        if kind is None:
            kind = ClientType.TIMESTAMP if self.category is Category.TIME else ClientType.STRING
        return TableColumn(self.name, kind, self.category, comment=self.comment, source=self.source)


def unused_name(stem: str, taken: Container[str]) -> str:
    """Return a name with as many underscores appended as it needs to differ from the taken ones."""
    while stem in taken:
        stem += "_"
    return stem
