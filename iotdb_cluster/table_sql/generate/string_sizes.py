"""Estimates the strings that a query's expressions build for one vector of rows, from the lengths of its input."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from sqlglot import exp

from iotdb_cluster.sql.times import integer_of
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction, SqlScalarFunction, TableSqlFunction
from iotdb_cluster.table_sql.expressions.result_sizes import (
    FORMATTED_BYTES,
    STRING_GROWTH_BYTES_MAX,
    ArgumentSizes,
    ResultSize,
    chosen_size,
    concatenated_size,
)
from iotdb_cluster.table_sql.expressions.variables import Variable, assume, derive
from iotdb_cluster.table_sql.functions.aggregates.strings import is_result_column
from iotdb_cluster.table_sql.parse.literals import LiteralToken, QueryText, element_size, rounded_size
from iotdb_cluster.table_sql.parse.parser import Conversion, parse

_SOURCES = ("with_", "from_", "joins")


class StringSizes:
    """Estimates the size of the strings that a statement's expressions build.

    `constant_rows` is the factor by which VALUES and unions can multiply rows. `columns` is the most columns for
    which COLUMNS can repeat an expression.
    """

    def __init__(self, statement: QueryText, columns: int) -> None:
        self._views = [StringSizes(view, columns) for view in statement.views]
        self._copies = 1
        self._functions = statement.functions
        self._literals = statement.literals
        self._literal_bytes = [_literal_bytes(literal, statement) for literal in statement.literals]
        self._nodes: list[exp.Expr] = []  # operands come before their users, and subqueries before their readers
        self._has_positional_names = False
        self.constant_rows: int = math.prod(view.constant_rows for view in self._views)
        self.has_subquery = bool(self._views)
        pending = [parse(statement)]
        while pending:
            node = pending.pop()
            self.has_subquery |= bool(self._nodes) and isinstance(node, exp.Query)
            self._nodes.append(node)
            if isinstance(node, exp.Literal) and _is_only_unpacked(node):
                self._literal_bytes[int(node.this)] = _element_bytes(self._literals[int(node.this)], statement)
            if not isinstance(node, exp.Column | exp.Literal):
                pending += sorted(node.iter_expressions(), key=lambda child: child.arg_key not in _SOURCES)
            if isinstance(node, exp.Values | exp.SetOperation):
                self.constant_rows *= len(node.expressions) or 2
            if isinstance(node, exp.SetOperation) or (isinstance(node, exp.TableAlias) and node.columns):
                self._has_positional_names = True
            if self._expands_columns(node):
                self._copies, self._has_positional_names = columns, True
        self._nodes.reverse()

    def per_row(self, column_bytes: Mapping[str, int]) -> tuple[int, int]:
        """Return the bytes built for one row, and its longest string, given the lengths of the columns by name."""
        built, longest = 0, max(column_bytes.values(), default=0)
        for part in (*self._views, self):
            # A view knows its sources' columns by their earlier names, and renames its results.
            part_built, longest = part._own_bytes(column_bytes, longest, by_position=bool(self._views))
            built += part_built
        return built, longest

    def _own_bytes(self, column_bytes: Mapping[str, int], longest: int, *, by_position: bool) -> tuple[int, int]:
        """Return the same as `per_row` without the views, whose strings have at most `longest` bytes."""
        named, lengths = dict(column_bytes), dict[int, int]()
        built = 0
        by_position |= self._has_positional_names
        for node in self._nodes:
            if isinstance(node, exp.Column):
                length = longest if by_position else named.get(node.name.lower(), 0)
            elif isinstance(node, exp.Literal):
                length = self._literal_bytes[int(node.this)]
            elif isinstance(node, exp.Star) or self._expands_columns(node):
                length = longest
            elif isinstance(node, exp.Predicate | exp.StrPosition | exp.From | exp.Join | exp.With) or (
                isinstance(node, exp.Order) and not node.this
            ):
                length = 0
            else:
                length, is_built = self._result_size(node, [lengths[id(child)] for child in node.iter_expressions()])
                built += length if is_built else 0
            if _is_sort_key(node):
                built += longest if isinstance(node, exp.Literal) and not node.is_string else length  # ORDER BY 1
            if isinstance(node, exp.Alias):
                named[node.alias.lower()] = max(length, named.get(node.alias.lower(), 0))
            lengths[id(node)], longest = length, max(longest, length)
        return built * self._copies, longest

    def _function(self, node: exp.Expr) -> TableSqlFunction | None:
        return self._functions.get(node.name.lower()) if isinstance(node, exp.Anonymous) else None

    def _expands_columns(self, node: exp.Expr) -> bool:
        return isinstance(function := self._function(node), SqlScalarFunction) and function.expands_columns

    def _result_size(self, node: exp.Expr, operands: Sequence[int]) -> ResultSize:
        if isinstance(node, Conversion):
            return ResultSize(max(FORMATTED_BYTES, *operands), is_built=not _is_constant(node))
        if isinstance(node, exp.Window):
            return ResultSize(operands[0])
        if (function := self._function(node)) is None:
            return (concatenated_size if isinstance(node, exp.DPipe) else chosen_size)(ArgumentSizes(operands))
        if not operands:
            return ResultSize(0, is_built=False)
        if isinstance(function, SqlAggregateFunction) and function.joins_strings and not is_result_column(node):
            return ResultSize(STRING_GROWTH_BYTES_MAX, is_built=False)
        return function.result_size(ArgumentSizes(operands, self._repetitions(node)))

    def _repetitions(self, call: exp.Expr) -> int:
        """Return an upper bound for the second argument of a call, taken as a count."""
        count = call.expressions[1] if len(call.expressions) > 1 else None
        count = count.this if isinstance(count, exp.Neg) else count
        number = integer_of(self._literals[int(count.this)].text) if isinstance(count, exp.Literal) else None
        return STRING_GROWTH_BYTES_MAX if number is None else number


def _literal_bytes(literal: LiteralToken, statement: QueryText) -> int:
    if literal.kind not in ("string", "blob"):
        return _parameter_bytes(literal, statement)[0] if literal.kind == "parameter" else 0
    size = derive(lambda text: len(text.encode(errors="replace")) - 2, literal.source)
    return assume(rounded_size, literal.source) if isinstance(size, Variable) else size


def _element_bytes(literal: LiteralToken, statement: QueryText) -> int:
    if literal.kind == "parameter":
        return _parameter_bytes(literal, statement)[1]
    return assume(element_size, literal.source)


def _parameter_bytes(literal: LiteralToken, statement: QueryText) -> tuple[int, int]:
    index = int(literal.text[1:]) - 1
    return statement.parameter_bytes[index] if 0 <= index < len(statement.parameter_bytes) else (0, 0)


def _is_constant(node: exp.Expr) -> bool:
    """Return whether a node is a literal, a parameter or an array of them, whose casts are computed only once."""
    while isinstance(node, Conversion | exp.Paren | exp.Neg):
        node = node.this
    return (
        all(map(_is_constant, node.expressions))
        if isinstance(node, exp.Array)
        else isinstance(node, exp.Literal | exp.Null)
    )


def _is_only_unpacked(node: exp.Expr) -> bool:
    """Return whether rows get only single elements of a value, because it is an argument of unnest."""
    parent = node.parent
    while isinstance(parent, Conversion | exp.Paren):
        parent = parent.parent
    return isinstance(parent, exp.Anonymous) and parent.name.lower() == "unnest"


def _is_sort_key(node: exp.Expr) -> bool:
    """Return whether DuckDB may copy the values in order to sort them, as it also does for a join on an inequality."""
    parent = node.parent
    if isinstance(parent, exp.LT | exp.LTE | exp.GT | exp.GTE | exp.Between):
        return not any(isinstance(operand, exp.Literal) for operand in parent.iter_expressions())
    return isinstance(parent, exp.Ordered) or node.arg_key == "partition_by"
