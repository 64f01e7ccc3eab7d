"""Chooses the operators with which a program computes expressions, conditions and values of neighboring rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NoReturn

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeedsSortError
from iotdb_cluster.table_sql.expressions.nodes import (
    Cast,
    Compare,
    Integer,
    Not,
    NumericRounding,
    Or,
    construct_of,
    is_cast_to,
)
from iotdb_cluster.table_sql.expressions.ordering import ascending
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.tree import LITERAL_SIZE, ColumnRef, Literal, Sql
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    DOUBLE,
    FLOAT,
    FLOATS,
    INT32,
    INT64,
    SQL_TYPES,
    STRING,
    Type,
)
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue
from iotdb_cluster.table_sql.expressions.variables import Late, derive, late_dict, late_tuple
from iotdb_cluster.table_sql.optimize.direct_reads import NoOperatorError, OperatorBuilder, plain_constant, row_filter
from iotdb_cluster.table_sql.optimize.terms import TermColumns, comparison_term, condition_term, numeric_term
from iotdb_cluster.table_sql.plan.nodes import WindowColumn
from iotdb_cluster.table_sql.plan.operators import (
    CalendarWindow,
    ChosenValue,
    ColumnSource,
    MappedNumber,
    ProjectRows,
    RepeatedConstant,
    RoundedNumeric,
    ShiftedValue,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.scans.value_tests import IS_NOT_NULL, RowFilter, ValueTest

ROUNDED_PLACES_MAX = 6  # with more, Arrow writes small numbers with an exponent
OPERATORS_MAX = 128
OPERANDS_MAX = 33  # of one CASE or coalesce
_FIRST_NAME = 1 << 30  # of the columns that only a program has, so that it does not renumber those of the plan
_CONSTANT_TYPES = {SQL_TYPES[kind]: kind for kind in (BOOLEAN, INT32, INT64, FLOAT, DOUBLE, STRING)}

type _Outcome = tuple[Late[str | RepeatedConstant], Type]


class ColumnBuilder(OperatorBuilder):
    """Adds a column for each part of an expression that is no term. It matches DuckDB's SQL, like its base class."""

    def __init__(self, plan: QueryPlan, scan: ScanPlan) -> None:
        names = ColumnNames()
        names.reserve(_FIRST_NAME)
        super().__init__(plan, scan, names)
        self._table = scan
        self._types: dict[str, Type] = {name: column.type for name, column in scan.columns.items()}
        self._terms = TermColumns(self._type_of, with_rounding=True, as_column=self._as_column)
        self._is_at_root = False  # no later node reads the columns that are added

    def column(self, expression: Sql) -> str:
        """Return the name of a column with the value of an expression."""
        sql = self._as_column(expression.unwrapped())
        if sql.name:
            return sql.name
        if (number := numeric_term(self._terms, sql)) is None or number.type is not DOUBLE:
            raise NoOperatorError
        return self._add(number.term, DOUBLE).name

    def _type_of(self, sql: Sql) -> ClientType | None:
        return kind if isinstance(kind := self._types.get(sql.name), ClientType) else None

    def _project(self, sources: dict[str, Late[ColumnSource]]) -> None:
        if len(self.operators) >= OPERATORS_MAX:
            raise NoOperatorError
        if sources:
            self.operators.append(derive(ProjectRows, late_dict(sources), True))

    def _add(self, source: Late[ColumnSource], kind: Type) -> ColumnRef:
        self._project({(name := self._names.new()): source})
        self._types[name] = kind
        return ColumnRef(name)

    def _as_column(self, sql: Sql) -> Sql:
        """Return a column in place of CASE, coalesce, abs, a negation or a needless cast, and otherwise the same."""
        operands, construct = sql.operands, construct_of(sql)
        if not sql.columns or not 0 < len(operands) <= OPERANDS_MAX:
            return sql
        if construct == "case":
            outcomes = [*map(self._outcome, [*operands[1::2], operands[-1]])]
            return self._choose(list(map(self._row_filter, operands[:-1:2])), outcomes)
        if construct == "coalesce":
            names = list(map(self.column, operands[:-1]))
            outcomes = [*((name, self._types.get(name)) for name in names), self._outcome(operands[-1])]
            return self._choose([((ValueTest(name, IS_NOT_NULL),),) for name in names], outcomes)
        if construct in ("abs", "negative") and (kind := self._types.get(name := self.column(operands[0]))) in FLOATS:
            return self._add(MappedNumber(construct, name), kind)
        own_type = self._type_of(operands[0])
        return operands[0] if own_type and is_cast_to(sql, SQL_TYPES[own_type]) else sql

    def _outcome(self, expression: Sql) -> _Outcome | None:
        """Return a column or a short constant with its type, or None for NULL."""
        sql = expression.unwrapped()
        if sql.columns:
            return (name := self.column(sql)), self._types.get(name)
        if construct_of(sql) == "try_double":  # of FILL METHOD CONSTANT; only numbers are accepted below
            sql = Cast(sql.operands[0], "DOUBLE")
        if isinstance(sql, Cast) and construct_of(sql.operand.unwrapped()) == "null":
            return None
        kind = _CONSTANT_TYPES.get(sql.sql_type) if isinstance(sql, Cast | Literal) else None
        if kind is None or sql.size > 2 * LITERAL_SIZE or (constant := plain_constant(sql)) is None:
            raise NoOperatorError
        return derive(RepeatedConstant, constant, kind), kind

    def _choose(self, tests: Sequence[Late[RowFilter]], outcomes: Sequence[_Outcome | None]) -> ColumnRef:
        kinds = [outcome[1] for outcome in outcomes if outcome]
        if not all(isinstance(kind, ClientType) for kind in kinds) or len({SQL_TYPES[kind] for kind in kinds}) != 1:
            raise NoOperatorError
        values = late_tuple(outcome and outcome[0] for outcome in outcomes)
        return self._add(derive(ChosenValue, late_tuple(tests), values), kinds[0])

    def _row_filter(self, condition: Sql) -> Late[RowFilter]:
        """Return a filter for the rows in which a condition is true."""
        if (alternatives := row_filter([condition.rewritten(_as_comparisons)])) is not None:
            return alternatives
        sql = condition.unwrapped()
        term = comparison_term(self._terms, sql) if isinstance(sql, Compare) else condition_term(self._table, sql)
        if term is None:
            raise NoOperatorError
        return ((ValueTest(self._add(term, BOOLEAN).name, "=", 1),),)

    def _add_window_column(self, name: str, column: WindowColumn) -> None:
        def shift(value: SqlValue, offset: int) -> Sql:
            partition = tuple(key.name for key in self._sort_columns(list(map(ascending, column.partition))))
            source = ShiftedValue(self.column(value.sql), partition, self._sort_columns(column.order), offset)
            return self._add(source, value.type)

        try:
            sql = column.from_neighbors(_ShiftedRows(shift)) if column.from_neighbors and column.order else column.sql
        except NeedsSortError:
            raise NoOperatorError from None
        if isinstance(sql, RowPick):
            raise NoOperatorError
        self._project({name: (source := self.column(sql))})
        self._types[name] = self._types.get(source)

    def _typed_source(self, sql: Sql, kind: Type) -> Late[ColumnSource]:
        if not isinstance(rounding := sql.unwrapped(), NumericRounding) or not self._is_at_root:
            return super()._typed_source(sql, kind)
        number = numeric_term(self._terms, rounding.number)
        if number is None or number.type not in FLOATS or rounding.places > ROUNDED_PLACES_MAX:
            raise NoOperatorError
        return derive(RoundedNumeric, number.term, rounding.digits, rounding.places)

    def _source(self, expression: Sql | RowPick) -> Late[ColumnSource]:
        if isinstance(expression, RowPick):
            raise NoOperatorError
        bins = self._plan.time_keys.bins.get(expression) if expression.columns == (self._table.time,) else None
        if bins is not None and not bins.width and self._table.is_time(bins.source.name):
            return CalendarWindow(bins.source.name, bins)
        if bins is None:
            if (sql := self._as_column(expression.unwrapped())).name:
                return sql.name
            if (number := numeric_term(self._terms, sql)) is not None and number.type is DOUBLE:
                return number.term
        return super()._source(expression)


def _as_comparisons(sql: Sql) -> Sql | None:
    """Return comparisons in place of a list after IN, or of the negation of a column."""
    if isinstance(sql, Not) and sql.operand.name:
        return Compare(sql.operand, "=", Integer(0))
    if construct_of(sql) == "in_list":
        return Or([Compare(sql.operands[0], "=", candidate) for candidate in sql.operands[1:]])
    return None


@dataclass(frozen=True, slots=True)
class _ShiftedRows:
    """The `NeighborRows` of a program, which has only the values of single rows."""

    shifted: Callable[[SqlValue, int], Sql]

    def latest(self, value: SqlValue) -> Sql:
        return self.shifted(value, 0)

    def has_row(self, *_: object) -> NoReturn:
        raise NeedsSortError

    moving = step = has_row
