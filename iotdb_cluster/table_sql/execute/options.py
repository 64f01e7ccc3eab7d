"""The settings under which a table query is planned and run."""

from __future__ import annotations

from dataclasses import dataclass, replace

from iotdb_cluster.common.postgres.queries import BoundParameter, PostgresSession
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.optimize.rules import RULES, Rule
from iotdb_cluster.table_sql.parse.literals import QueryText, element_size, rounded_size
from iotdb_cluster.table_sql.planner import PlanExtension
from iotdb_cluster.tables.pg_catalog.session_catalog import SessionCatalog


@dataclass(frozen=True, slots=True)
class TableQueryOptions:
    """The session and cluster settings that affect a table query.

    `target_id` is the table to which the result is written: the query finishes reading it before it returns a row.
    """

    times: ParseContext
    database: str | None = None
    pushdown: bool = True
    target_id: int | None = None
    time_range: tuple[int, int] | None = None  # inclusive; only an `extension` can see other rows of any table
    dialect: SqlDialect = TABLE_DIALECT
    session: PostgresSession | None = None
    catalog: SessionCatalog | None = None
    parameters: tuple[BoundParameter, ...] = ()
    rules: tuple[Rule, ...] = RULES
    extension: PlanExtension | None = None
    is_describing: bool = False  # the parameters have no values
    checks_resets: bool = True  # counters refuse impossible readings

    @property
    def calendar(self) -> Calendar:
        date_style = "MDY" if self.session is None else self.session.settings.get("datestyle", "MDY")
        conventions = self.dialect.rules.conventions
        return Calendar(self.times.zone, self.times.precision, conventions, date_style[-3:])

    @property
    def clock(self) -> tuple[int, int | None]:
        """The start of the statement, and that of its transaction in milliseconds if it has one."""
        return self.times.now, None if self.session is None else self.session.transaction_start_ms

    def with_parameter_sizes(self, statement: QueryText) -> QueryText:
        if not self.parameters:
            return statement
        sizes = [(rounded_size(value or ""), element_size(value or "")) for _, value in self.parameters]
        return replace(statement, parameter_bytes=tuple(sizes))

    def workspace(self, statement: QueryText) -> Workspace:
        now, transaction_start_ms = self.clock
        return Workspace(
            self.dialect,
            self.with_parameter_sizes(statement),
            self.calendar,
            now,
            self.pushdown and statement.pushdown,
            session=self.session,
            catalog=self.catalog,
            parameters=self.parameters,
            checks_resets=self.checks_resets and self.time_range is None,  # a refresh is spared that cost
            checks_readings=self.checks_resets,
            is_describing=self.is_describing,
            transaction_start_ms=transaction_start_ms,
        )
