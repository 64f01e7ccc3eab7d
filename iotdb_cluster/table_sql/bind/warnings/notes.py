"""The warnings of one statement, and the facts about its values from which later ones follow."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.tree import Sql


class ReadingTest(NamedTuple):
    """The SQL that tests a row for an impossible reading, and the `call` of the counter, with its time and device."""

    sql: Sql
    call: SqlCall


@dataclass(slots=True)
class WarningNotes:
    """What binding has noted for warnings. The views that a statement reads share its instance.

    A text is cached with the plan, and reaches readers of a view who may not see its definition. It must therefore
    quote nothing from the query, and may depend on a literal only through `assume`.
    """

    texts: list[WarningText] = field(default_factory=list)
    sundays: dict[Sql, int] = field(default_factory=dict)  # the number of Sunday, for each day of the week
    weekday_nodes: dict[int, tuple[exp.Expr, int]] = field(default_factory=dict)  # the same, by the identity of syntax
    zoneless_series: set[str] = field(default_factory=set)  # columns of instants that PostgreSQL takes as local times
    neighbor_times: set[str] = field(default_factory=set)  # columns with the time of an earlier or later row
    sums: set[str] = field(default_factory=set)  # the columns of the aggregates from which a `sum` is composed
    span_calls: list[tuple[SqlAggregateFunction, SqlCall]] = field(default_factory=list)  # over HOLD, as written
    # By the column with a counter's step or a span's share of it, the tests of that row for an impossible reading.
    impossible_readings: dict[str, list[ReadingTest]] = field(default_factory=dict)

    def add(self, text: WarningText) -> None:
        if text not in self.texts:
            self.texts.append(text)

    def record_copy(self, original: Sql, copy: Sql) -> None:
        """Let a column inherit the notes about the expression that it repeats."""
        if self.sundays and original in self.sundays:
            self.sundays[copy] = self.sundays[original]
        if original.name in self.zoneless_series:
            self.zoneless_series.add(copy.name)
