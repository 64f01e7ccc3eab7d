"""Translates references to system relations into scans of their rows."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import pyarrow as pa
from sqlglot import exp

from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.scopes import Relation, RelationField, Workspace
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    INT64,
    INTERVAL,
    OID,
    SQL_TYPES,
    STRING,
    ArrayType,
    Type,
    client_type,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.parse.parser import allow_only
from iotdb_cluster.table_sql.plan.nodes import TableRead
from iotdb_cluster.table_sql.plan.scans import SystemRows
from iotdb_cluster.table_sql.postgres.type_names import type_of_oid
from iotdb_cluster.tables.arrays import ARROW_TYPES, array_of
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.pg_catalog.relations import PG_CATALOG, SYSTEM_RELATIONS, CatalogRelation
from iotdb_cluster.tables.pg_catalog.rows import KEYWORD_RELATION, column_batches
from iotdb_cluster.tables.pg_catalog.session_catalog import SessionCatalog

_RELATION_NAMES = frozenset(name for _, name in SYSTEM_RELATIONS)
_LISTING_KEYS = ("attrelid", "attnum")  # clients rely on the order in which PostgreSQL's index returns pg_attribute
_FUNCTION_RELATIONS = {
    "pg_show_all_settings": SYSTEM_RELATIONS[PG_CATALOG, "pg_settings"],
    "pg_get_keywords": KEYWORD_RELATION,
    "pg_available_extensions": CatalogRelation(
        0, PG_CATALOG, "pg_available_extensions", "v", None, ("name:name", "default_version:text", "comment:text")
    ),
}


def system_relation(compiler: SqlCompiler, node: exp.Expr) -> Relation | None:
    """Translate an item of FROM if it names a system relation."""
    if not isinstance(node, exp.Table) or node.this is None:
        return None
    workspace, name, relation = compiler.workspace, node.this.name, None
    if isinstance(node.this, exp.Anonymous):
        relation = None if node.this.expressions else _FUNCTION_RELATIONS.get(name)
    elif name in _RELATION_NAMES:
        catalog = compiler.rules.system.read_catalog()
        if node.catalog in ("", catalog.session.database):
            relation = catalog.find_relation(node.db or None, name)
    if relation is None or relation.table is not None:
        return None
    allow_only(node, "this", "db", "catalog", "alias", "joins")
    return _scan(workspace, relation)


def _scan(workspace: Workspace, relation: CatalogRelation) -> Relation:
    """Plan a scan. Its columns have the nearest types that can be stored, and the fields cast them."""
    fields, columns = [], {}
    types = {column.name: type_of_oid(column.type.oid) for column in relation.columns()}
    system_types: dict[str, Type] = {"tableoid": OID, "xmin": INT64} if relation.kind == "r" else {}
    types.update(system_types)
    for name, kind in types.items():
        stored = STRING if isinstance(kind, ArrayType) or kind is INTERVAL else client_type(kind)
        value = workspace.new_column(kind)
        columns[value.name] = TableColumn(name, stored, Category.ATTRIBUTE)
        if SQL_TYPES[stored] != SQL_TYPES[kind]:
            value = SqlValue(Sql("(CAST({} AS {}))", value, SQL_TYPES[kind]), kind, is_repeatable=True)
        is_system, qualifier = name in system_types, (relation.schema, relation.name)
        fields.append(
            RelationField(
                name, value, qualifier, hidden=is_system, is_system=is_system, is_listing_key=name in _LISTING_KEYS
            )
        )
    table = Table(relation.schema, relation.name, tuple(columns.values()))
    scan = workspace.add_scan(table, columns)
    scan.form = SystemRows(partial(_read, workspace.rules.system.read_catalog(), relation, table))
    return Relation(TableRead(scan), fields)


def _read(catalog: SessionCatalog, relation: CatalogRelation, table: Table, names: Sequence[str]) -> pa.Table:
    kinds = [table.by_name[name].type for name in names]
    schema = pa.schema([(name, ARROW_TYPES[kind]) for name, kind in zip(names, kinds, strict=True)])
    batches, held = [], Reservation("the rows of a system table")
    for columns in interruptible(column_batches(catalog, relation, names)):
        batches.append(pa.RecordBatch.from_arrays(list(map(array_of, columns, kinds)), schema=schema))
        held.add(batches[-1].get_total_buffer_size())
    return pa.Table.from_batches(batches, schema)
