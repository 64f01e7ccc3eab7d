"""Runs the reads of an alert as queries of a session, at strong consistency. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import UTC, tzinfo

import numpy as np
import pyarrow as pa

from iotdb_cluster.alerts.devices import names_of_paths
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import BoolArray, Column, RowBatch, pick
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.views.job_io import FETCH_ROWS, fetch_all, run_steps
from iotdb_cluster.coordinator.views.reader import ScopedReader
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.planner import PlanExtension
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, GroupScope
from iotdb_cluster.table_sql.views.tolerance import null_on_error
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.histories.timelines import History
from iotdb_cluster.tables.scans.interface import DeviceFilter, DeviceList, ListForm


def job_session(alert: Table, user: str, zone: str = "Z") -> Session:
    """Return the session in which the background work of an alert runs."""
    return Session(0, user, zone, f"alert {alert.full_name}", CURRENT_DIALECT, tables=True, database=alert.database)


def is_true(condition: Column) -> BoolArray:
    """Return the rows in which a query's condition is true, and so neither false nor null."""
    holds: BoolArray = condition.mask() & np.asarray(condition.values, np.bool_)
    return holds


class _RecurringReader(ScopedReader):
    """A reader for queries that recur every few seconds. Finding the devices with rows would double their cost."""

    def devices(self, table: Table, wanted: DeviceFilter) -> Steps[DeviceList]:
        return super().devices(table, replace(wanted, prefers_cached=wanted.short_form is ListForm.COMPLETE))


@dataclass(frozen=True, slots=True)
class DatedLabels:
    """Gives a query on [low, high] the attributes of the time `low`, and collects the devices that are `changing`."""

    history: History
    low: int
    high: int
    changing: set[str] = field(default_factory=set)

    def apply(self, devices: DeviceList) -> DeviceList:
        history, labels = self.history, dict(devices.labels)
        numbers = history.numbers_of(devices.selection.devices)
        for column in (column for column in devices.table.attributes if column.name in labels):
            labels[column.name] = history.dated(column.id, labels[column.name], numbers, self.low)
            changing = numbers[history.timeline(column.id).next_times(numbers, self.low) <= self.high]
            self.changing.update(names_of_paths(pick(history.paths, changing), devices.table))
        return replace(devices, labels=labels)


class _DatedReader(_RecurringReader):
    dated: DatedLabels

    def devices(self, table: Table, wanted: DeviceFilter) -> Steps[DeviceList]:
        return self.dated.apply((yield from super().devices(table, replace(wanted, short_form=ListForm.COMPLETE))))


class _GivenRows(ScopedReader):
    """A reader of one system table, whose rows are in memory."""

    def __init__(self, node: NodeContext, session: Session, now_ms: int, table: Table, rows: pa.Table) -> None:
        super().__init__(node, session, now_ms, table, {}, ALL_GROUPS)
        self._rows = rows

    def system_rows(self, table: Table) -> Steps[pa.Table]:
        yield from ()
        return self._rows.select(list(table.by_name))


class AlertQueries:
    """Runs queries on the source of an alert, and on tables that have its tags. They are listed with this `text`.

    The caller has checked the privileges. A scope names the tags by their ids in the `source`.
    """

    def __init__(self, services: RefreshServices, session: Session, zone: tzinfo, text: str, source: Table) -> None:
        self._services = services
        self.node = services.node
        self._session = session
        self._zone = zone
        self._text = text
        self._source = source
        self._failing: set[str] = set()  # at most the four queries of a plan

    def _call(self, text: str) -> StatementCall:
        self._session.require_open()
        return StatementCall(self._session, text, self._zone, FETCH_ROWS, 0, self._services.next_query_id())

    def _reader(self, table: Table, scope: GroupScope, now_ms: int, dated: DatedLabels | None = None) -> ScopedReader:
        keys = {tag.id: own for tag, own in zip(self._source.tags, table.tags, strict=True)}
        if dated is None or not dated.history:
            return _RecurringReader(self.node, self._session, now_ms, table, keys, scope)
        reader = _DatedReader(self.node, self._session, now_ms, table, keys, scope)
        reader.dated = dated
        return reader

    async def scan[T](self, table: Table, scope: GroupScope, steps: Callable[[ScopedReader], Steps[T]]) -> T:
        """Run the steps that a function returns for a reader of the devices in a scope."""
        executor = self._services.executor
        return await run_steps(
            executor, self._call(self._text), lambda now_ms: steps(self._reader(table, scope, now_ms))
        )

    async def select[T](
        self,
        query: str,
        table: Table,
        scope: GroupScope,
        times: tuple[int, int],
        convert: Callable[[list[RowBatch]], T],
        dated: DatedLabels | None = None,
    ) -> T:
        """Run a query on the rows of a table in a scope and a time range, and `convert` its result on a worker."""
        return await self._select(query, lambda now_ms: self._reader(table, scope, now_ms, dated), times, convert)

    async def evaluate[T](self, query: str, table: Table, rows: pa.Table, convert: Callable[[list[RowBatch]], T]) -> T:
        """Compute expressions for the given rows of a system table, and `convert` the result on a worker.

        An expression is null in the rows for which it fails. A query that has failed once is expected to fail again.
        """
        if query in self._failing:
            return await self._evaluate(query, table, rows, convert, null_on_error)
        return (await self.evaluate_with_error(query, table, rows, convert))[0]

    async def evaluate_with_error[T](
        self, query: str, table: Table, rows: pa.Table, convert: Callable[[list[RowBatch]], T]
    ) -> tuple[T, CallerError | None]:
        """Return the result of `evaluate`, and the first error of an expression."""
        try:
            return await self._evaluate(query, table, rows, convert), None
        except CallerError as error:
            if not is_permanent(error):
                raise
            self._failing.add(query)
            return await self._evaluate(query, table, rows, convert, null_on_error), error

    async def _evaluate[T](
        self,
        query: str,
        table: Table,
        rows: pa.Table,
        convert: Callable[[list[RowBatch]], T],
        extension: PlanExtension | None = None,
    ) -> T:
        def reader_at(now_ms: int) -> ScopedReader:
            return _GivenRows(self.node, self._session, now_ms, table, rows)

        return await self._select(query, reader_at, (INT64_MIN, INT64_MAX), convert, extension)

    async def _select[T](
        self,
        query: str,
        reader_at: Callable[[int], ScopedReader],
        times: tuple[int, int],
        convert: Callable[[list[RowBatch]], T],
        extension: PlanExtension | None = None,
    ) -> T:
        node = self.node
        with closing(MemoryAccount(node.query_budget, node.settings)) as account:
            result = await self._services.queries.execute_in_range(
                self._call(query), reader_at, times, extension=extension
            )
            batches = await fetch_all(result, account, "the rows of an alert")
            return await node.world.workers.run(convert, batches, pool=Pool.LONG)


def own_queries(services: RefreshServices, alert: Table, table: Table) -> AlertQueries:
    """Return the queries that read an alert's episodes or its events, which run as the administrator."""
    session = job_session(alert, services.node.meta.state.auth.administrator)
    return AlertQueries(services, session, UTC, session.client, table)
