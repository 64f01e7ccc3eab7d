"""All built-in functions by name, in upper case."""

from __future__ import annotations

from collections.abc import Collection
from difflib import get_close_matches

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.query.expressions.values import invalid_query
from iotdb_cluster.query.functions import aggregates, row_aggregates, sampling, scalar, series, strings
from iotdb_cluster.query.functions.definitions import AggregateFunction, SqlFunction
from iotdb_cluster.sql.ast.expressions import Call, Expression

FUNCTIONS: dict[str, SqlFunction] = {
    function.name: function
    for module in (aggregates, row_aggregates, scalar, strings, series, sampling)
    for function in module.FUNCTIONS
}
AGGREGATES = {name: function for name, function in FUNCTIONS.items() if isinstance(function, AggregateFunction)}
WITH_LEGACY_VARIANTS = FUNCTIONS | {
    variant.name: variant for variant in (*aggregates.LEGACY_VARIANTS, *series.LEGACY_VARIANTS)
}
"""The functions for older dialects: aggregations have stricter types, and series functions always look back in time."""
LEGACY_FUNCTIONS: dict[str, SqlFunction] = {
    function.name: function for function in (*WITH_LEGACY_VARIANTS.values(), aggregates.SUM_OR_ZERO) if function.legacy
}
"""The functions of the oldest dialect."""
UNSUPPORTED = ("MASTER_REPAIR",)  # built into Apache IoTDB
_STANDARD_NAMES = {"MAX": "MAX_VALUE", "MIN": "MIN_VALUE", "FIRST": "FIRST_VALUE", "LAST": "LAST_VALUE", "MEAN": "AVG"}
_COMPARED_CHARS_MAX = 64


def unknown_function(name: str, available: Collection[str] = FUNCTIONS) -> CallerError:
    """Return the error for a call of an unknown function, which suggests the most similar one."""
    name = name.upper()
    similar = get_close_matches(_STANDARD_NAMES.get(name, name[:_COMPARED_CHARS_MAX]), available, 1, 0.75)
    advice = f"Did you mean {similar[0].lower()}?" if similar else "SHOW FUNCTIONS lists the available functions."
    return invalid_query(f"Failed to reflect UDF instance, because UDF {name} has not been registered. {advice}")


def function_of(node: Expression) -> SqlFunction | None:
    """Return the function that an expression calls, if it is a call of a known function."""
    return FUNCTIONS.get(node.name.upper()) if isinstance(node, Call) else None


def aggregate_of(node: Expression) -> AggregateFunction | None:
    return AGGREGATES.get(node.name.upper()) if isinstance(node, Call) else None


def list_functions(*, legacy: bool) -> list[tuple[str, ...]]:
    """Return the rows of SHOW FUNCTIONS: name, function type, class name and, unless `legacy`, state."""
    package = "org.apache.iotdb.db.query.udf.builtin" if legacy else "org.apache.iotdb.commons.udf.builtin"
    table_functions, native, scalars = [], [], []
    for name, function in sorted((LEGACY_FUNCTIONS if legacy else FUNCTIONS).items()):
        if isinstance(function, AggregateFunction):
            native.append((name, "native", ""))
        elif function.built_in_scalar and not legacy:
            scalars.append((name, "built-in scalar", ""))
        else:
            java_class = function.java_class or f"UDTF{name.title().replace('_', '')}"
            table_functions.append((name, "built-in UDTF", f"{package}.{java_class}"))
    rows = table_functions + native + scalars
    return [*sorted(rows)] if legacy else [(*row, "AVAILABLE") for row in rows]
