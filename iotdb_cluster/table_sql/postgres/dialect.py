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
from iotdb_cluster.table_sql.functions.records import functions_by_name
from iotdb_cluster.table_sql.postgres.aggregates import POSTGRES_AGGREGATES
from iotdb_cluster.table_sql.postgres.bytea import BYTEA_FUNCTIONS
from iotdb_cluster.table_sql.postgres.json.dialect import JSON_FUNCTIONS, with_json
from iotdb_cluster.table_sql.postgres.lexer import split_query
from iotdb_cluster.table_sql.postgres.math_functions import MATH_FUNCTIONS, MATH_OPERATORS
from iotdb_cluster.table_sql.postgres.names import column_label, decode_names
from iotdb_cluster.table_sql.postgres.nodes import GENERAL_FUNCTIONS, POSTGRES_NODES
from iotdb_cluster.table_sql.postgres.patterns import PATTERN_FUNCTIONS, PATTERN_OPERATORS
from iotdb_cluster.table_sql.postgres.rules import PostgresRules
from iotdb_cluster.table_sql.postgres.strings import POSTGRES_STRING_FUNCTIONS
from iotdb_cluster.table_sql.postgres.system.calls import CATALOG_FUNCTIONS
from iotdb_cluster.table_sql.postgres.system.dialect import with_system_catalog
from iotdb_cluster.table_sql.postgres.time_functions import POSTGRES_TIME_FUNCTIONS, overlaps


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
    has_recursion=True,
    has_ties=True,
    has_limit_expressions=True,
    has_partial_aliases=True,
    has_outer_aggregates=True,
    sort_expressions_see_aliases=False,
    constant_keys_are_positions=True,
    distinct_keys_lead_order=True,
    folds_literal_casts=True,
    fills_empty_input=True,
    limit_zero_reads_nothing=True,
)
_SCALAR_DIALECT = SqlDialect(
    lexer=split_query,
    rules=PostgresRules,
    nodes={
        **COMMON_NODES,
        **TIME_NODES,
        **POSTGRES_NODES,
        exp.Overlaps: overlaps,
    },
    operators={
        **PATTERN_OPERATORS,
        **MATH_OPERATORS,
    },
    functions=functions_by_name(Dialects.POSTGRES, _FUNCTIONS),
    relations=(),
    label=column_label,
    message=_message,
    clauses=_CLAUSES,
)
POSTGRES_DIALECT = with_json(with_system_catalog(with_arrays(with_row_comparisons(_SCALAR_DIALECT))))
