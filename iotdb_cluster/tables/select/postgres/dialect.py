"""The dialect of the PostgreSQL port."""

from __future__ import annotations

import re

from sqlglot import exp

from iotdb_cluster.tables.select.bind.arrays.syntax import with_arrays
from iotdb_cluster.tables.select.bind.dialects import SqlDialect
from iotdb_cluster.tables.select.bind.expressions import COMMON_NODES
from iotdb_cluster.tables.select.bind.grouping_sets import grouping_mask
from iotdb_cluster.tables.select.bind.row_comparisons import with_row_comparisons
from iotdb_cluster.tables.select.bind.temporal.translations import POSTGRES_TIME_CALLS, TIME_NODES
from iotdb_cluster.tables.select.functions.registry import FUNCTIONS
from iotdb_cluster.tables.select.postgres.aggregates import POSTGRES_AGGREGATES
from iotdb_cluster.tables.select.postgres.json.dialect import with_json
from iotdb_cluster.tables.select.postgres.lexer import split_query
from iotdb_cluster.tables.select.postgres.math_functions import MATH_CALLS, MATH_OPERATORS
from iotdb_cluster.tables.select.postgres.names import column_label, decode_names
from iotdb_cluster.tables.select.postgres.nodes import GENERAL_CALLS, POSTGRES_NODES
from iotdb_cluster.tables.select.postgres.patterns import PATTERN_CALLS, PATTERN_OPERATORS
from iotdb_cluster.tables.select.postgres.rules import PostgresRules
from iotdb_cluster.tables.select.postgres.strings import POSTGRES_STRING_FUNCTIONS, STRING_CALLS
from iotdb_cluster.tables.select.postgres.system.dialect import with_system_catalog
from iotdb_cluster.tables.select.postgres.time_functions import OTHER_TIME_CALLS, overlaps


def _message(text: str) -> str:
    return re.sub(r"docs/table-\w+\.md", "docs/postgres-sql.md", decode_names(text))


_SCALAR_DIALECT = SqlDialect(
    split=split_query,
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
    functions={
        **{name: FUNCTIONS[name] for name in ("coalesce", "greatest", "least", "pi")},
        **POSTGRES_STRING_FUNCTIONS,
        **POSTGRES_AGGREGATES,
    },
    calls={
        **GENERAL_CALLS,
        **POSTGRES_TIME_CALLS,
        **OTHER_TIME_CALLS,
        "grouping": grouping_mask,
        **MATH_CALLS,
        **STRING_CALLS,
        **PATTERN_CALLS,
    },
    relations=(),
    label=column_label,
    message=_message,
    is_postgres=True,
)
POSTGRES_DIALECT = with_json(with_system_catalog(with_arrays(with_row_comparisons(_SCALAR_DIALECT))))
