"""The definitions of the relations that a PostgreSQL client sees: the system relations, tables and views."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.resources import files
from typing import NamedTuple

from iotdb_cluster.common.postgres.types import COLUMN_TYPES, TYPES_BY_NAME, PostgresType
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, Category, Table
from iotdb_cluster.tables.information_schema import definition

PG_CATALOG = "pg_catalog"
PUBLIC = "public"
SCHEMA_OIDS = {PG_CATALOG: 11, PUBLIC: 2200, INFORMATION_SCHEMA: 13207}
FIRST_TABLE_OID = 16_384  # clients take lower OIDs for built-in objects


class CatalogColumn(NamedTuple):
    """A column of a `CatalogRelation`. `number` counts from 1."""

    relation: CatalogRelation
    number: int
    name: str
    type: PostgresType
    not_null: bool
    comment: str | None = None


class CatalogRelation(NamedTuple):
    """A row of pg_class; `kind` is its relkind. It has either a user's `table`, or the entries of relations.txt."""

    oid: int
    schema: str
    name: str
    kind: str
    table: Table | None = None
    column_specs: tuple[str, ...] = ()

    @property
    def width(self) -> int:
        return len(self.column_specs if self.table is None else self.table.visible_columns)

    @property
    def comment(self) -> str | None:
        return None if self.table is None else self.table.comment

    @property
    def view_definition(self) -> str | None:
        """The definition of a user's view, in the SQL of table sessions."""
        if self.table is None or self.kind == "r":
            return None
        if self.table.query is not None:
            return self.table.query.text
        return definition(self.table) if self.table.derivation is None else self.table.derivation.query

    def column(self, number: int) -> CatalogColumn:
        if self.table is None:
            name, kind = self.column_specs[number - 1].split(":")
            return CatalogColumn(self, number, name, TYPES_BY_NAME[kind.rstrip("!")], kind.endswith("!"))
        column = self.table.visible_columns[number - 1]
        not_null = column.category is Category.TIME and self.kind == "r"
        return CatalogColumn(self, number, column.name, COLUMN_TYPES[column.type], not_null, column.comment)

    def columns(self) -> Iterator[CatalogColumn]:
        return map(self.column, range(1, self.width + 1))


def user_relation(table: Table) -> CatalogRelation:
    """Describe a table or view. Its OID comes from its id, so it is the same on all nodes and survives a rename."""
    kind = "v" if not table.has_storage else "m" if table.derivation is not None and not table.alert else "r"
    return CatalogRelation(FIRST_TABLE_OID + table.id, PUBLIC, table.name, kind, table)


def _system_relations() -> Iterator[CatalogRelation]:
    _header, *paragraphs = files(__package__).joinpath("relations.txt").read_text().split("\n\n")
    for paragraph in paragraphs:
        qualified_name, oid, kind, *columns = paragraph.split()
        schema, name = qualified_name.split(".")
        yield CatalogRelation(int(oid), schema, name, kind, column_specs=tuple(columns))


SYSTEM_RELATIONS = {(relation.schema, relation.name): relation for relation in _system_relations()}
