"""Generates docs/sql-functions.md from the registry."""

from __future__ import annotations

from iotdb_cluster.query.expressions.values import NUMBERS, ValueKind
from iotdb_cluster.query.functions.definitions import AggregateFunction, FunctionOption, SeriesFunction, SqlFunction
from iotdb_cluster.query.functions.registry import FUNCTIONS

_INTRODUCTION = """\
# Functions in tree queries

Generated from `iotdb_cluster/query/functions/` by `python -m iotdb_cluster.cli.documents`.

Function names are case-insensitive. Attributes follow the arguments as quoted pairs, and their names are
case-sensitive. Optional parts are in brackets, with their defaults. A *number* is an INT32, INT64, FLOAT or DOUBLE.
0.12 clients have the functions marked with †, and can only apply them directly to a series. User-defined functions and
`MASTER_REPAIR` are not supported. [Queries](sql-select.md) describes operators and grouping.

The examples use this data. Their results are rounded to three decimal places.

```sql
CREATE ALIGNED TIMESERIES root.sample.d(x DOUBLE, n INT64, s TEXT, v INT64)
INSERT INTO root.sample.d(time, x, n, s) VALUES (1, -0.5, 4, 'pump'), (2, 0.0, 4, 'Fan'), (4, 1.0, 10, 'pump 2')
INSERT INTO root.sample.d(time, v) VALUES (1, 5), (2, 0), (4, 0), (5, 9), (7, 2), (8, 6)
SELECT ABS(x) FROM root.sample.d
```
"""
_SECTIONS = {
    "Scalar": "They return one value for each row. Unless stated otherwise, it is null if an argument is null.",
    "Aggregate": "They skip nulls. Without any value, counts are 0 and all other results are null.",
    "Series": "They read the points of one series and return other points, shown here as `time: value`. They cannot be "
    "used in `WHERE`, or on the result of an aggregation.",
}


def reference_page() -> str:
    lines = [_INTRODUCTION.rstrip()]
    for section, introduction in _SECTIONS.items():
        lines += ["", f"## {section} functions", "", introduction, ""]
        lines += ["| Function | Argument types | Result type | Description | Example |", "|---|---|---|---|---|"]
        lines += [_table_row(function) for _, function in sorted(FUNCTIONS.items()) if _section(function) == section]
    return "\n".join(lines) + "\n"


def _section(function: SqlFunction) -> str:
    if isinstance(function, AggregateFunction):
        return "Aggregate"
    return "Series" if isinstance(function, SeriesFunction) else "Scalar"


def _table_row(function: SqlFunction) -> str:
    arguments = ", ".join([*(argument.name for argument in function.inputs), *["..."] * function.variadic])
    arguments += "".join(_format_option(option, option.name, "{}") for option in function.constants)
    arguments += "".join(_format_option(option, f"'{option.name}'", "'{}'", "=...") for option in function.attributes)
    types = [", ".join(argument.types).replace(", ".join(NUMBERS), "number") or "any" for argument in function.inputs]
    returns = function.returns.name if isinstance(function.returns, ValueKind) else function.returns.description
    call, _, result = function.example.rpartition(" -> ")
    signature = f"`{function.name}({arguments})`{' †' * function.legacy}"
    return f"| {signature} | {'; '.join(types)} | {returns} | {function.description} | `{call}` → `{result}` |"


def _format_option(option: FunctionOption, name: str, value: str, no_default: str = "") -> str:
    if option.default is ...:
        return f", {name}{no_default}"
    return f" [, {name}{no_default if option.default is None else '=' + value.format(str(option.default).lower())}]"
