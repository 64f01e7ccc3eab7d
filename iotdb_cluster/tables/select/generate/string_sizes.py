"""Estimates the strings that a query's expressions build for one vector of rows, from the lengths of its input."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sqlglot import exp

from iotdb_cluster.sql.times import integer_of
from iotdb_cluster.tables.select.expressions.calls import SqlFunctionKind
from iotdb_cluster.tables.select.functions.aggregates.strings import STRING_AGGREGATE_NAMES, is_result_column
from iotdb_cluster.tables.select.functions.java_format import SPECIFIER_BYTES_MAX
from iotdb_cluster.tables.select.functions.registry import function_named
from iotdb_cluster.tables.select.functions.strings import STRING_GROWTH_BYTES_MAX
from iotdb_cluster.tables.select.parse.literals import QueryText
from iotdb_cluster.tables.select.parse.parser import Conversion, parse

FORMATTED_BYTES = 32  # size of a number or timestamp that is cast to a string
# Any other function is assumed to copy its longest argument.
_RETURN_NO_STRING = frozenset(
    ("count", "approx_count_distinct", "length", "strpos", "starts_with", "ends_with", "regexp_like")
)
_EXPANSION = {"to_hex": 2, "to_base32": 2, "to_base64": 2, "to_base64url": 2, "to_char": 4}
_SOURCES = ("with_", "from_", "joins")


class StringSizes:
    """Estimates the size of the strings that a statement's expressions build.

    `constant_rows` is the factor by which VALUES and unions can multiply rows. `columns` is the most columns for
    which COLUMNS can repeat an expression.
    """

    def __init__(self, statement: QueryText, columns: int) -> None:
        self._copies = 1
        self._literals, self._parameter_bytes = statement.literals, statement.parameter_bytes
        self._nodes: list[exp.Expr] = []  # operands come before their users, and subqueries before their readers
        self._has_positional_names = False
        self.constant_rows = 1
        self.has_subquery = False
        pending = [parse(statement)]
        while pending:
            node = pending.pop()
            self.has_subquery |= bool(self._nodes) and isinstance(node, exp.Query)
            self._nodes.append(node)
            if not isinstance(node, exp.Column | exp.Literal):
                pending += sorted(node.iter_expressions(), key=lambda child: child.arg_key not in _SOURCES)
            if isinstance(node, exp.Values | exp.SetOperation):
                self.constant_rows *= len(node.expressions) or 2
            if isinstance(node, exp.SetOperation) or (isinstance(node, exp.TableAlias) and node.columns):
                self._has_positional_names = True
            if isinstance(node, exp.Anonymous) and node.name.lower() == "columns":
                self._copies, self._has_positional_names = columns, True
        self._nodes.reverse()

    def per_row(self, column_bytes: Mapping[str, int]) -> tuple[int, int]:
        """Return the bytes built for one row, and its longest string, given the lengths of the columns by name."""
        named, lengths = dict(column_bytes), dict[int, int]()
        built, longest = 0, max(named.values(), default=0)
        for node in self._nodes:
            if isinstance(node, exp.Column):
                length = longest if self._has_positional_names else named.get(node.name.lower(), 0)
            elif isinstance(node, exp.Literal):
                literal = self._literals[int(node.this)]
                length = len(literal.text.encode(errors="replace")) - 2 if literal.kind in ("string", "blob") else 0
                length = self._parameter_bytes if literal.kind == "parameter" else length
            elif isinstance(node, exp.Star) or (isinstance(node, exp.Anonymous) and node.name.lower() == "columns"):
                length = longest
            elif isinstance(node, exp.Predicate | exp.StrPosition | exp.From | exp.Join | exp.With) or (
                isinstance(node, exp.Order) and not node.this
            ):
                length = 0
            else:
                length, is_built = _result_length(node, [lengths[id(child)] for child in node.iter_expressions()])
                length += self._padding(node, length)
                built += length if is_built else 0
            if _is_sort_key(node):
                built += longest if isinstance(node, exp.Literal) and not node.is_string else length  # ORDER BY 1
            if isinstance(node, exp.Alias):
                named[node.alias.lower()] = max(length, named.get(node.alias.lower(), 0))
            lengths[id(node)], longest = length, max(longest, length)
        return built * self._copies, longest

    def _padding(self, node: exp.Expr, length: int) -> int:
        """Return the bytes that a call adds because of a count among its arguments."""
        name = node.name.lower() if isinstance(node, exp.Anonymous) and len(node.expressions) > 1 else ""
        if name not in ("lpad", "rpad", "repeat"):
            return 0
        count = node.expressions[1]
        count = count.this if isinstance(count, exp.Neg) else count  # its magnitude is an upper bound
        number = integer_of(self._literals[int(count.this)].text) if isinstance(count, exp.Literal) else None
        copies = STRING_GROWTH_BYTES_MAX if number is None else number
        return min(STRING_GROWTH_BYTES_MAX, copies * (length if name == "repeat" else 4))


def _is_sort_key(node: exp.Expr) -> bool:
    """Return whether DuckDB may copy the values in order to sort them, as it also does for a join on an inequality."""
    parent = node.parent
    if isinstance(parent, exp.LT | exp.LTE | exp.GT | exp.GTE | exp.Between):
        return not any(isinstance(operand, exp.Literal) for operand in parent.iter_expressions())
    return isinstance(parent, exp.Ordered) or node.arg_key == "partition_by"


def _result_length(node: exp.Expr, operands: Sequence[int]) -> tuple[int, bool]:
    """Return the longest possible result of a node, and whether it is a new string for each row."""
    longest = max(operands, default=0)
    if isinstance(node, Conversion):
        return max(longest, FORMATTED_BYTES), True
    if isinstance(node, exp.Window):
        return operands[0], True
    name = "concat" if isinstance(node, exp.DPipe) else node.name if isinstance(node, exp.Anonymous) else ""
    if name.lower() in STRING_AGGREGATE_NAMES and not is_result_column(node):
        return STRING_GROWTH_BYTES_MAX, False
    if name.lower() in _EXPANSION:
        return max(_EXPANSION[name.lower()] * longest, 2 * FORMATTED_BYTES), True
    if name.lower() == "format" and operands:  # a specifier has at least two characters
        added = operands[0] // 2 * max(longest, SPECIFIER_BYTES_MAX)
        return longest + min(added, STRING_GROWTH_BYTES_MAX), True
    if name.lower() in ("concat", "concat_ws") and operands:
        separators = operands[0] * len(operands) if name.lower() == "concat_ws" else 0
        return min(sum(operands) + separators, longest + STRING_GROWTH_BYTES_MAX), True
    if (function := function_named(name)) is None:
        return longest, bool(name)
    if function.name in _RETURN_NO_STRING:
        return 0, False
    if function.name in ("replace", "regexp_replace") and len(operands) >= 3:
        return min(operands[0] * max(1, operands[2]), operands[0] + STRING_GROWTH_BYTES_MAX), True
    return longest, function.kind is not SqlFunctionKind.WINDOW and function.name not in ("min", "max")
