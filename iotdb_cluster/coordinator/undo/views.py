"""Gives materialized views the windows that have frozen between a statement and its undo, and waits for alerts."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from datetime import UTC
from functools import partial
from typing import TYPE_CHECKING

from iotdb_cluster.cluster.maintenance import ViewLineage, lineage_of, lineages
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, intersect
from iotdb_cluster.coordinator.access.internal_sessions import administrator_session
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.view_binding import RefreshStopped, bind_derived_table
from iotdb_cluster.coordinator.tables.view_waiting import refresh_order, wait_until_current
from iotdb_cluster.coordinator.undo.progress import Progress, UndoServices
from iotdb_cluster.coordinator.views.earlier_cutoffs import cutoffs_at, present_moment
from iotdb_cluster.coordinator.views.health import ranges_text
from iotdb_cluster.coordinator.views.services import RefreshSuperseded
from iotdb_cluster.meta.freezing_history import Moment
from iotdb_cluster.meta.undo_records import ChangedRows, UndoRecord, UndoState
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.meta.undo_views import interrupted_views, restorable_tables, returning_rows
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import RecordMissed

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.undo.view_windows import UndoneWindows

logger = logging.getLogger(__name__)

MARGIN_MS = 600_000  # an undo also waits for the windows that freeze this soon


def moment_of(node: NodeContext, record: UndoRecord) -> Moment:
    return Moment(record.id, record.origin.started_ms(node.clock.wall_ms()))


def _missed(view: Table) -> Intervals:
    return view.derivation.missed if view.derivation else ()


class UndoneViews:
    """The views in which the undo of a record, which brings back rows in `selections`, can reach frozen windows.

    Create it before the undo writes, because it remembers which gaps the views had.
    """

    def __init__(self, services: UndoServices, record: UndoRecord, selections: Sequence[Selection]) -> None:
        self._services = services
        self._node = services.node
        self._record = record
        self._selections = selections
        self._moment = moment_of(self._node, record)
        self._tables: dict[int, Table] = {}  # as of the last search for views, like the next
        self._interrupted: set[int] = set()
        self._earlier_gaps = {view.id: _missed(view) for view in self._node.meta.state.tables.derived_tables()}

    def _reached(self) -> Iterator[tuple[ViewLineage, Intervals]]:
        """Yield the views, sources first, each with times that enclose its changed windows."""
        node, state = self._node, self._node.meta.state
        self._tables = restorable_tables(state) if state.features.exact_undo else {}
        self._interrupted = set(interrupted_views(state, self._record.subject, self._tables))
        soon = Moment(state.applied, node.clock.wall_ms() + MARGIN_MS)
        for lineage in lineages(state, self._tables):
            times = ALL_TIME if self._interrupted & lineage.view_ids else lineage.reached_times(self._selections)
            if times and times[0][0] < cutoffs_at(node, lineage.view, lineage.sources, soon).all.latest:
                yield lineage, times

    def _frozen_until(self, lineage: ViewLineage, later: Moment) -> Intervals:
        """Return the starts of the windows that have frozen between the statement and a later moment."""
        at = partial(cutoffs_at, self._node, lineage.view, lineage.sources)
        return at(self._moment).all.until(at(later).all)

    def _drops_of(self, lineage: ViewLineage) -> Iterator[UndoRecord]:
        """Yield the other drops, newest first, that have stopped a view or one below it, and can be undone."""
        state = self._node.meta.state
        # The last source is included, because it decides which databases of the tree matter.
        views = {key: self._tables[key] for key in lineage.view_ids}
        sources = (self._tables.get(source_id) for view in views.values() for source_id in view.source_ids)
        tables = views | {source.id: source for source in filter(None, sources)}
        for other in reversed(state.undo.all()):
            is_drop = other.state is UndoState.AVAILABLE and not isinstance(other.subject, ChangedRows)
            if (
                is_drop
                and other.id != self._record.id
                and any(view_id in views for view_id in interrupted_views(state, other.subject, tables))
            ):
                yield other

    async def _windows(self, lineage: ViewLineage, progress: Progress) -> UndoneWindows:
        """Analyze a view. Raises `RefreshStopped` if it cannot be refreshed."""
        refreshing, state = self._services.refreshing, self._node.meta.state
        binding = bind_derived_table(state, lineage.view)
        interrupted = bool(self._interrupted & lineage.view_ids)
        await refreshing.queries.load()

        def create() -> UndoneWindows:
            from iotdb_cluster.coordinator.undo.view_windows import UndoneWindows
            from iotdb_cluster.coordinator.views.thawing import ThawingWriter

            writer = ThawingWriter(refreshing, binding, self._moment, progress.check)
            return UndoneWindows(self._node, writer, lineage, self._record, None if interrupted else self._selections)

        return await self._node.world.workers.run(create, pool=Pool.LONG)

    # --- before the undo ----------------------------------------------------------------------------------------------

    async def check(self, *, is_forced: bool) -> None:
        """Raise CallerError if a later statement keeps a view from getting its windows back."""
        node = self._node
        for lineage, times in list(self._reached()):
            name = lineage.view.full_name
            for drop in self._drops_of(lineage):
                if drop.id > self._record.id and intersect([times, self._frozen_until(lineage, moment_of(node, drop))]):
                    raise refusal(
                        f"the later statement {drop.number} has dropped the materialized view "
                        f"'{name}' or what it needs, and it would lack windows that have frozen before that. So first "
                        f"run UNDO {drop.number}, or PURGE UNDO {drop.number} if that statement was right"
                    )
            if is_forced or node.meta.state.tables.by_id(lineage.view.database, lineage.view.id) is None:
                continue
            try:
                windows = await self._windows(lineage, Progress(self._services, lambda: None, ""))
            except RefreshStopped:
                continue  # its gaps are reported after the undo
            if number := await windows.newest_obstacle():
                raise refusal(
                    f"the later statement {number} has changed rows of frozen windows that this "
                    f"undo must compute again in the materialized view '{name}', so first run UNDO {number}. "
                    f"UNDO {self._record.number} FORCE instead leaves a gap in that view"
                )

    # --- after the rows are back --------------------------------------------------------------------------------------

    async def thaw(self, progress: Progress) -> None:
        """Compute the windows, and report those that stay wrong. Raises CallerError."""
        for lineage, times in list(self._reached()):
            if gaps := await progress.patiently(partial(self._thaw, progress, lineage, times)):
                ranges = ranges_text(gaps, self._node.settings.timestamp_precision)
                progress.notes.add(
                    f"The materialized view {lineage.view.full_name} cannot get back all rows of its frozen windows "
                    f"from {ranges}, and lists them as gaps."
                )

    async def await_alerts(self) -> None:
        """Let the alerts evaluate the rows that are back while the undo runs, so that they do not report them again."""
        state = self._node.meta.state
        for alert in [view for view in state.tables.derived_tables() if view.alert]:
            lineage = lineage_of(state, alert)
            if lineage is not None and lineage.reached_times(returning_rows(self._record)):
                try:
                    await self._await_refresh(alert)
                except CallerError as error:
                    logger.warning("alert %s may report old episodes again: %s", alert.full_name, error.message)

    async def _thaw(self, progress: Progress, lineage: ViewLineage, times: Intervals, _: Deadline) -> Intervals:
        node, view = self._node, lineage.view
        if node.meta.state.tables.by_id(view.database, view.id) is None:
            return ()
        await self._await_refresh(view)
        try:
            windows = await self._windows(lineage, progress)
            gaps, corrected = await windows.thaw(self._earlier_gaps.get(view.id, ()))
        except RefreshStopped:
            if any(drop.id < self._record.id for drop in self._drops_of(lineage)):  # that undo goes further back
                return ()
            gaps, corrected = intersect([times, self._frozen_until(lineage, present_moment(node))]), ()
        except RefreshSuperseded:
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, f"'{view.full_name}' has changed meanwhile") from None
        if gaps or corrected:
            await change_catalog(node, RecordMissed(view.database, view.id, gaps, corrected), node.write_deadline())
        return gaps

    async def _await_refresh(self, view: Table) -> None:
        """Wait until no window that freezes from now on lacks the undo's rows, unless it cannot be computed."""
        node, refreshing = self._node, self._services.refreshing
        text = f"UNDO {self._record.number}"
        for member in refresh_order(node, view):
            call = StatementCall(administrator_session(node, text), text, UTC, 0, 0, refreshing.next_query_id())
            failure = await wait_until_current(node, refreshing.executor, call, member)
            if failure is not None and not failure.is_lasting:
                raise CallerError(Status.TIME_OUT, f"'{member.full_name}' cannot be refreshed: {failure.message}")
        await node.meta.barrier(node.write_deadline())
