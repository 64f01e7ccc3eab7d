"""The dialect of the PostgreSQL port."""

from __future__ import annotations

import re

from sqlglot import exp

from iotdb_cluster.table_sql.bind.arrays.syntax import with_arrays
from iotdb_cluster.table_sql.bind.dialects import ClauseRules, SqlDialect
from iotdb_cluster.table_sql.bind.expressions import COMMON_NODES
from iotdb_cluster.table_sql.bind.functions import COMMON_FUNCTIONS
from iotdb_cluster.table_sql.bind.row_comparisons import with_row_comparisons
from iotdb_cluster.table_sql.bind.temporal.translations import TIME_NODES
from iotdb_cluster.table_sql.expressions.calls import Dialects
from iotdb_cluster.table_sql.functions.registry import functions_by_name
from iotdb_cluster.table_sql.parse.literals import QueryText
from iotdb_cluster.table_sql.parse.names import decode_names
from iotdb_cluster.table_sql.postgres.aggregates import POSTGRES_AGGREGATES
from iotdb_cluster.table_sql.postgres.json.dialect import JSON_FUNCTIONS, with_json
from iotdb_cluster.table_sql.postgres.lexer import split_query
from iotdb_cluster.table_sql.postgres.math_functions import MATH_FUNCTIONS, MATH_OPERATORS
from iotdb_cluster.table_sql.postgres.names import column_label
from iotdb_cluster.table_sql.postgres.nodes import GENERAL_FUNCTIONS, POSTGRES_NODES
from iotdb_cluster.table_sql.postgres.patterns import PATTERN_FUNCTIONS, PATTERN_OPERATORS
from iotdb_cluster.table_sql.postgres.strings import BYTEA_FUNCTIONS, POSTGRES_STRING_FUNCTIONS
from iotdb_cluster.table_sql.postgres.system.calls import CATALOG_FUNCTIONS, qualified_value
from iotdb_cluster.table_sql.postgres.system.rules import CatalogRules
from iotdb_cluster.table_sql.postgres.system.scans import system_relation
from iotdb_cluster.table_sql.postgres.time_functions import POSTGRES_TIME_FUNCTIONS, overlaps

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


def _split(text: str) -> QueryText:
    return split_query(_TYPES_WITH_ELEMENTS if _ASYNCPG_TYPE_QUERY.match(text) else text)


def _message(text: str) -> str:
    return re.sub(r"docs/table-\w+\.md", "docs/postgres-sql.md", decode_names(text))


_FUNCTIONS = (
    *COMMON_FUNCTIONS,
    *GENERAL_FUNCTIONS,
    *MATH_FUNCTIONS,
    *POSTGRES_STRING_FUNCTIONS,
    *BYTEA_FUNCTIONS,
    *PATTERN_FUNCTIONS,
    *POSTGRES_TIME_FUNCTIONS,
    *POSTGRES_AGGREGATES,
    *JSON_FUNCTIONS,
    *CATALOG_FUNCTIONS,
)
_CLAUSES = ClauseRules(
    schema="public",
    values_prefix="column",
    plan_titles=("QUERY PLAN", "QUERY PLAN"),
    has_ties=True,
    has_limit_expressions=True,
    infers_parameter_types=True,
    has_partial_aliases=True,
    has_outer_aggregates=True,
    select_list_sees_aliases=False,
    sort_expressions_see_aliases=False,
    constant_keys_are_positions=True,
    distinct_keys_lead_order=True,
    folds_literal_casts=True,
    fills_empty_input=True,
    limit_zero_reads_nothing=True,
)
_SCALAR_DIALECT = SqlDialect(
    lexer=_split,
    rules=CatalogRules,
    nodes={**COMMON_NODES, **TIME_NODES, **POSTGRES_NODES, exp.Overlaps: overlaps, exp.Dot: qualified_value},
    operators={**PATTERN_OPERATORS, **MATH_OPERATORS},
    functions=functions_by_name(Dialects.POSTGRES, _FUNCTIONS),
    relations=(system_relation,),
    label=column_label,
    message=_message,
    clauses=_CLAUSES,
)
POSTGRES_DIALECT = with_json(with_arrays(with_row_comparisons(_SCALAR_DIALECT)))
