"""Expands `COLUMNS(*)` and `COLUMNS('pattern')`, which repeat an expression for several columns."""

from __future__ import annotations

import re
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute as pc
from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.scopes import RelationField
from iotdb_cluster.table_sql.errors import shorten, too_complex
from iotdb_cluster.table_sql.expressions.types import STRING
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.parse.parser import allow_only
from iotdb_cluster.tables.arrays import array_of
from iotdb_cluster.tables.errors import semantic_error

EXPANDED_NODES_MAX = 200_000  # syntax nodes of an expression times its columns


def is_columns_call(node: exp.Expr, compiler: SqlCompiler) -> bool:
    return (function := compiler.workspace.dialect.scalar_of(node)) is not None and function.expands_columns


def matching_columns(node: exp.Expr, compiler: SqlCompiler, alias: str = "") -> list[tuple[RelationField, str]]:
    """Return the columns for which an expression is repeated, if any, each with `$n` expanded in the alias."""
    if not compiler.workspace.has_column_patterns:
        return []
    parts = list(node.walk(prune=lambda part: isinstance(part, exp.Query)))
    patterns = {_pattern(part, compiler) for part in parts if is_columns_call(part, compiler)}
    if not patterns:
        return []
    if len(patterns) > 1:
        raise semantic_error("all COLUMNS in one expression must have the same argument")
    (pattern,), fields = patterns, [field for field in compiler.scope.fields if not field.hidden]
    names, whole = array_of([field.label or "" for field in fields], STRING), f"(?s)^(?:{pattern})$"
    replacement = re.sub(r"\$([0-9])", r"\\\1", alias.replace("\\", "\\\\"))
    try:
        matches = pc.match_substring_regex(names, whole).to_pylist()
        aliases = pc.replace_substring_regex(names, whole, replacement).to_pylist()
    except pa.ArrowInvalid as error:
        raise semantic_error(f"the pattern or alias of COLUMNS is invalid: {shorten(str(error))}") from None
    columns = [(field, name) for field, name, is_match in zip(fields, aliases, matches, strict=True) if is_match]
    if not columns:
        raise semantic_error(f"no column's whole name matches COLUMNS('{shorten(pattern)}')")
    if len(columns) * len(parts) > EXPANDED_NODES_MAX:
        raise too_complex()
    return columns


def _pattern(call: exp.Expr, compiler: SqlCompiler) -> str:
    argument = call.expressions[0] if len(call.expressions) == 1 else exp.Null()
    if isinstance(argument, exp.Star):
        allow_only(argument)
        return ".*"
    if not isinstance(pattern := compiler.value(argument).constant, str):
        raise semantic_error("COLUMNS needs * or a regular expression as a constant string")
    return pattern


def for_column(compiler: SqlCompiler, column: RelationField) -> SqlCompiler:
    """Return a compiler in which COLUMNS stands for one column."""
    return replace(compiler, matched_column=column.value, rows=compiler.rows and for_column(compiler.rows, column))


def matched_column(compiler: SqlCompiler, _node: exp.Anonymous) -> SqlValue:
    if compiler.matched_column is None:
        raise semantic_error("COLUMNS is only allowed in the select list and in WHERE")
    return compiler.matched_column
