"""Adds the system catalog to the PostgreSQL dialect."""

from __future__ import annotations

import re
from dataclasses import replace

from sqlglot import exp

from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.postgres.system.calls import qualified_value
from iotdb_cluster.table_sql.postgres.system.rules import CatalogRules
from iotdb_cluster.table_sql.postgres.system.scans import system_relation

# asyncpg looks up array types with a recursive query. Without domains, ranges and composite types, its recursion ends
# at the element types, so this plain query is equivalent.
_ASYNCPG_TYPE_QUERY = re.compile(
    r"\s*WITH RECURSIVE typeinfo_tree\(\s*oid, ns, name, kind, basetype, elemtype, elemdelim,"
)
_TYPES_WITH_ELEMENTS = """
    SELECT oid, 'pg_catalog'::name AS ns, typname AS name, typtype AS kind, NULL::oid AS basetype, typelem AS elemtype,
        CASE WHEN typelem <> 0 THEN typdelim END AS elemdelim, NULL::oid AS range_subtype, NULL::oid[] AS attrtypoids,
        NULL::text[] AS attrnames, depth, NULL::text AS basetype_name, typelem::regtype::text AS elemtype_name,
        NULL::text AS range_subtype_name
    FROM pg_catalog.pg_type, (VALUES (0), (1)) AS levels(depth)
    WHERE CASE depth WHEN 0 THEN oid ELSE nullif(typarray, 0) END = ANY($1::oid[])
    ORDER BY depth DESC"""


def with_system_catalog(dialect: SqlDialect) -> SqlDialect:
    """Return a dialect that also has the system relations and the reg* types."""
    return replace(
        dialect,
        lexer=lambda text: dialect.lexer(_TYPES_WITH_ELEMENTS if _ASYNCPG_TYPE_QUERY.match(text) else text),
        rules=CatalogRules,
        nodes={**dialect.nodes, exp.Dot: qualified_value},
        relations=(system_relation, *dialect.relations),
    )
