"""Compares the windows of a view with those of the views and subqueries from which it is computed."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import replace

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.coordinator.jobs.scheduler import RecurringJob
from iotdb_cluster.coordinator.tables.view_binding import RefreshStopped, query_lookup
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.meta import MetaState
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables.catalog import Derivation, Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.saved_queries import expand_view

VIEWS_NAMED_MAX = 5  # in a finding


def _lookup(state: MetaState, view: Table, derivation: Derivation) -> Callable[[str | None, str], Table]:
    if not state.tables.has_all_sources(view):
        raise RefreshStopped("its source was dropped")
    return query_lookup(derivation, [source for _, source in state.tables.sources_of(view)])


def _crossing(state: MetaState, query: str, times: ParseContext, lookup: Callable[[str | None, str], Table]) -> str:
    from iotdb_cluster.table_sql.views.nesting import Definition, describe_crossing

    def definition_of(view: Table) -> Definition:
        if view.derivation is None:
            raise RefreshStopped("its source was dropped")
        own_times = replace(times, zone=zone_info(view.derivation.zone))
        return Definition(view.derivation.query, own_times, _lookup(state, view, view.derivation))

    return describe_crossing(Definition(query, times, lookup), definition_of)


def check_nesting(
    state: MetaState, query: str, times: ParseContext, lookup: Callable[[str | None, str], Table]
) -> None:
    """Raise CallerError if the valid query of a new view would split windows of its source. Call it on a worker."""
    if crossing := _crossing(state, query, times, lookup):
        raise semantic_error(crossing)


def _splits_windows(state: MetaState, view: Table, times: ParseContext, replacement: Table | None = None) -> bool:
    """Return whether an existing view splits windows of its source, if one saved query had a `replacement`."""

    def find(database: str, table_id: int) -> Table | None:
        return replacement if replacement and replacement.id == table_id else state.tables.by_id(database, table_id)

    try:
        if view.derivation is None:
            expanded = expand_view(view, find, lambda *_: state.auth.administrator, zone_info)
            return bool(_crossing(state, "SELECT * FROM saved", times, lambda *_: expanded))
        times = replace(times, zone=zone_info(view.derivation.zone))
        return bool(_crossing(state, view.derivation.query, times, _lookup(state, view, view.derivation)))
    except CallerError:  # it cannot run at all, which its status or its next query reports
        return False


def check_readers(state: MetaState, replacement: Table, times: ParseContext) -> None:
    """Raise CallerError if another view would split the windows of a saved query's next definition. Use a worker."""
    readers = state.tables.saved_queries_over(replacement)
    if not replacement.source_ids.isdisjoint([replacement.id, *(reader.id for reader in readers)]):
        return  # the catalog refuses a cycle
    for reader in readers:
        if _splits_windows(state, reader, times, replacement) and not _splits_windows(state, reader, times):
            raise semantic_error(
                "a view that reads this one groups it by windows into which the new ones do not fit, so its totals "
                "would be wrong: replace or drop that view first"
            )


class NestingAudit:
    """Finds the stored views that split windows of their sources, which earlier releases allowed."""

    def __init__(self, services: RefreshServices) -> None:
        self._services = services
        self._node: NodeContext = services.node
        self._verdicts: dict[Hashable, bool] = {}  # whether a view splits windows, by `_definitions`
        self._audited: list[tuple[int, int]] = []  # the id and revision of each view at the last audit
        self._splitting: list[Table] = []
        services.scheduler.sources.append(self._jobs)

    def _views(self) -> list[Table]:
        tables = self._node.meta.state.tables
        stacked = [
            view
            for view in tables.derived_tables()
            if not view.alert and (source := tables.source_of(view)) and source.derivation
        ]
        return [*stacked, *tables.saved_queries()]

    def _jobs(self) -> list[RecurringJob]:
        views = self._views()
        delay_ms = math.inf if _revisions(views) == self._audited else 0
        return [RecurringJob("nesting of views", delay_ms, self._audit, writes=False)] if views else []

    async def _audit(self) -> None:
        node, views = self._node, self._views()
        await self._services.queries.load()
        times = ParseContext(zone_info("Z"), node.world.clock.wall_ms(), node.settings.timestamp_precision)
        verdicts, splitting = {}, []
        for view in views:
            key = await node.world.workers.run(_definitions, node.meta.state, view, pool=Pool.SHORT)
            if (verdict := self._verdicts.get(key)) is None:
                verdict = await node.world.workers.run(_splits_windows, node.meta.state, view, times, pool=Pool.LONG)
            verdicts[key] = verdict
            splitting += [view] if verdict else []
        self._verdicts, self._splitting, self._audited = verdicts, splitting, _revisions(views)

    def findings(self) -> Iterator[Finding]:
        tables = self._node.meta.state.tables
        views = [view for old in self._splitting if (view := tables.by_id(old.database, old.id))]
        if views and self._node.meta.leads:
            names = ", ".join(view.full_name for view in views[:VIEWS_NAMED_MAX])
            yield Finding.problem(
                f"{len(views)} views have wrong totals, because windows of their sources reach across theirs ({names})",
                "compute them from a table, or from a view with shorter windows; see docs/materialized-views.md",
            )


def _revisions(views: Sequence[Table]) -> list[tuple[int, int]]:
    return [(view.id, definition.revision) for view in views if (definition := view.derivation or view.query)]


def _definitions(state: MetaState, view: Table) -> Hashable:
    """Return a key that changes with the query of a view, or of any view below it."""
    below = {view.id: view}
    pending = [view]
    while pending:
        table = pending.pop()
        sources = (
            [state.tables.by_id(item.database, item.table_id) for item in table.query.sources] if table.query else []
        )
        for source in filter(None, [*sources, *(source for _, source in state.tables.sources_of(table))]):
            if source.id not in below:
                below[source.id] = source
                pending.append(source)
    return tuple(_revisions(list(below.values())))
