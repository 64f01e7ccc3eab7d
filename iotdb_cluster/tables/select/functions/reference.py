"""Generates docs/table-functions.md from the function table."""

from __future__ import annotations

from iotdb_cluster.tables.select.expressions.calls import Parameter, SqlFunctionKind, TableSqlFunction
from iotdb_cluster.tables.select.expressions.types import (
    AS_DURATION,
    AS_NUMBER,
    AS_TIME,
    INTEGERS,
    MICRO_TIMESTAMP,
    POSTGRES_STRINGS,
    STRING_TYPES,
    Type,
    type_name,
)
from iotdb_cluster.tables.select.functions.registry import FUNCTIONS

_INTRODUCTION = """\
# Functions in table queries

Generated from `iotdb_cluster/tables/select/functions/registry.py` by `python -m iotdb_cluster.tools.documents`.

Function names are case-insensitive, and optional arguments are in brackets. [Table queries](table-queries.md) describes
operators and `CAST`, and [Time](table-time.md) intervals and `EXTRACT`. `lpad`, `rpad` and `reverse` also take BLOBs.
The examples use this table; their results are rounded to three decimal places.

| time | x (DOUBLE) | n (INT32) | s (STRING) |
|---|---|---|---|
| 1 | -0.5 | 4 | 'pump' |
| 2 | 0.0 | 4 | 'Fan' |
| 4 | 1.0 | 10 | null |"""
_SECTIONS = {
    SqlFunctionKind.SCALAR: "Unless stated otherwise, the result is null if an argument is null.",
    SqlFunctionKind.AGGREGATE: "They skip nulls. Without any value, counts are 0 and all other results are null. "
    "They accept `DISTINCT`, `FILTER (WHERE ...)` and `OVER` unless noted. "
    "The `time` argument defaults to the time column. If "
    "several rows tie, all `_by` functions of one SELECT that rank them in the same way take the same row.",
    SqlFunctionKind.WINDOW: "They need `OVER`. `lag`, `lead` and the three `_value` functions accept `IGNORE NULLS`.",
}
_TYPE_GROUPS: dict[tuple[Type, ...], str] = {
    (): "any",
    AS_NUMBER: "number",
    INTEGERS: "integer",
    STRING_TYPES: "string",
    AS_TIME: "TIMESTAMP",
    AS_DURATION: "duration",
}


def reference_page() -> str:
    lines = [_INTRODUCTION]
    for kind, introduction in _SECTIONS.items():
        lines += ["", f"## {kind.value} functions", "", introduction, ""]
        lines += ["| Function | Argument types | Result type | Description | Example |", "|---|---|---|---|---|"]
        lines += [_row(function) for _, function in sorted(FUNCTIONS.items()) if function.kind is kind]
    return "\n".join(lines) + "\n"


def _row(function: TableSqlFunction) -> str:
    types = "; ".join(map(_types, function.parameters))
    returns = "that of x" if function.returns is None else function.returns.name
    example = " → ".join(f"`{part}`" for part in function.example.split(" -> ") if part)
    description = function.description + f" Takes no {' or '.join(function.refuses)}." * bool(function.refuses)
    return f"| `{function.signature}` | {types} | {returns} | {description} | {example} |"


def _types(parameter: Parameter) -> str:
    return _TYPE_GROUPS.get(parameter.accepts) or ", ".join(
        type_name(kind) for kind in parameter.accepts if kind not in (*POSTGRES_STRINGS, MICRO_TIMESTAMP)
    )
