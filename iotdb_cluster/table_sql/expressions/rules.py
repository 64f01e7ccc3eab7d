"""The rules by which a dialect converts, compares and combines typed values."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions import operators
from iotdb_cluster.table_sql.expressions.arithmetic import arithmetic, negative
from iotdb_cluster.table_sql.expressions.arrays import cast_array
from iotdb_cluster.table_sql.expressions.calls import TableSqlFunction
from iotdb_cluster.table_sql.expressions.casts import cast
from iotdb_cluster.table_sql.expressions.conventions import TABLE_CONVENTIONS, Conventions
from iotdb_cluster.table_sql.expressions.system_access import SystemAccess
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import ArrayType, Type
from iotdb_cluster.table_sql.expressions.values import SqlValue, condition, unify, widen
from iotdb_cluster.tables.errors import semantic_error

# What to write instead of common functions of other databases.
_EQUIVALENTS = {
    **dict.fromkeys(("strftime", "date_format"), "to_char(time, 'YYYY-MM-DD')"),
    **dict.fromkeys(("date_diff", "datediff", "age"), "(t2 - t1) / 1h, or date(t2) - date(t1)"),
    **dict.fromkeys(("date_add", "dateadd", "interval"), "time + n * INTERVAL '1 day'"),
    **dict.fromkeys(("epoch", "unix_timestamp"), "EXTRACT(EPOCH FROM time)"),
    "arg_max": "max_by",
    "arg_min": "min_by",
    "log": "ln or log10",
}


class TypeRules:
    """The type rules of table sessions, which other dialects override. An instance serves one translation.

    `parameter_types` has the types that were inferred for parameters, by their numbers.
    """

    conventions: ClassVar[Conventions] = TABLE_CONVENTIONS

    def __init__(self, calendar: Calendar) -> None:
        self.calendar = calendar
        self.system = SystemAccess()
        self.parameter_types: dict[int, Type] = {}

    def cast(self, value: SqlValue, target: Type) -> SqlValue:
        """Convert a value as CAST does."""
        if isinstance(value.type, ArrayType) or isinstance(target, ArrayType):
            return cast_array(value, target, self.cast, self.conventions)
        return cast(value, target, self.calendar) if isinstance(target, ClientType) else widen(value, target)

    def unify(self, values: Sequence[SqlValue], context: str) -> list[SqlValue]:
        """Convert alternatives, such as the results of a CASE, to their common type."""
        return unify(values, context)

    def comparable(self, left: SqlValue, right: SqlValue, context: str) -> tuple[SqlValue, SqlValue]:
        """Convert the sides of a comparison so that DuckDB's operators apply to them."""
        return operators.comparable(left, right, self.calendar, context)

    def compare(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
        return operators.compare(symbol, left, right, self.calendar)

    def quantified(self, symbol: str, is_all: bool, value: SqlValue, column: SqlValue, relation: Sql) -> SqlValue:
        """Compare a value with ALL or ANY of the rows of a subquery."""
        return operators.quantified(symbol, is_all, value, column, relation, self.calendar)

    def condition(self, value: SqlValue, context: str) -> SqlValue:
        return condition(value, context)

    def arithmetic(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
        return arithmetic(symbol, left, right, self.calendar)

    def negative(self, value: SqlValue) -> SqlValue:
        return negative(value)

    def arguments(self, _function: TableSqlFunction, values: Sequence[SqlValue], /) -> Sequence[SqlValue]:
        """Apply the implicit conversions that `TableSqlFunction.check_arguments` does not."""
        return values

    def unknown_function(self, name: str) -> CallerError:
        advice = f": use {_EQUIVALENTS[name.lower()]}" if name.lower() in _EQUIVALENTS else ""
        return semantic_error(f"unknown function '{shorten(name)}'{advice}; see docs/table-functions.md")

    def output(self, value: SqlValue) -> SqlValue:
        """Convert a result column to the form in which it leaves DuckDB."""
        return value
