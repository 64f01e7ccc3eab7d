"""Refuses a grant by a tag name that means one tag in a materialized view or an alert, and another in its source."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.auth.tag_conditions import tags_of
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.access.grant_reach import scope_of
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_binding import query_lookup
from iotdb_cluster.coordinator.tables.view_listing import view_label
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables.catalog import Derivation, Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.grant_coverage import covers
from iotdb_cluster.tables.statements import Grant

type _Originals = Mapping[int, int]  # by the id of a view's tag, the id of the source's tag that it copies


def _originals_by_name(view: Table, derivation: Derivation) -> _Originals:
    """Match computed tags, and those of a stopped view, with the columns that had their names at its definition."""
    ids = dict(derivation.source_columns)
    return {tag.id: ids[tag.name] for tag in view.tags if tag.name in ids}


def _planned_originals(
    view: Table, derivation: Derivation, sources: Sequence[Table], precision: str
) -> _Originals | None:
    """Match the tags of a view by its query. Return None if the view is stopped, because its query fails."""
    from iotdb_cluster.table_sql.views.analysis import plan_rollup

    times = ParseContext(zone_info(derivation.zone), precision=precision)
    try:
        plan = plan_rollup(derivation.query, times, query_lookup(derivation, sources))
    except CallerError:
        return None
    return {view.columns[index].id: sources[0].tags[position].id for position, index in plan.tag_columns.items()}


class ConfusableTags:
    """Checks new grants against the existing views. `tags_of_view` checks a new view against the existing grants."""

    def __init__(self, node: NodeContext, queries: TableQueries) -> None:
        self._node, self._queries = node, queries
        self._planned: dict[tuple[int, int], _Originals] = {}  # by the id and revision of each existing view

    async def check(self, access: TableAccess, statement: Grant) -> None:
        """Raise CallerError if a grant on a database or on ANY would select other devices in a view."""
        if statement.scope.table or TablePrivilege.SELECT not in statement.privileges or not statement.condition:
            return
        grant = TagGrant(statement.scope, TablePrivilege.SELECT, statement.condition)
        views = self._node.meta.state.tables.derived_tables()
        current = {(view.id, view.derivation.revision) for view in views if view.derivation}
        self._planned = {key: originals for key, originals in self._planned.items() if key in current}
        for view in (view for view in views if grant.scope.covers(scope_of(view)) and covers(grant, view)):
            if (name := await self._confusable_name(view, tags_of(grant.condition))) is not None:
                raise semantic_error(
                    f"nothing was granted, because '{name}' is another tag in {view_label(access, view)} than in its "
                    "source, and would select other customers' rows there: give its tags the names that they have in "
                    f"the source, with ALTER {view.noun.upper()} ... RENAME COLUMN. To allow those rows, end the "
                    "statement with FORCE"
                )

    async def _confusable_name(self, view: Table, names: Sequence[str]) -> str | None:
        """Follow some tags of a view through all its sources, and return any name that another tag has in one."""
        ids = {name: view.by_name[name].id for name in names}
        while ids and (source := self._node.meta.state.tables.source_of(view)) is not None:
            originals = await self._originals(view, source)
            ids = {name: originals[own] for name, own in ids.items() if own in originals}
            if other := next((tag for tag in source.tags if ids.get(tag.name, tag.id) != tag.id), None):
                return other.name
            view = source
        return None

    async def _originals(self, view: Table, source: Table) -> _Originals:
        node, derivation = self._node, view.derivation
        if derivation is None or view.alert:
            return {own.id: tag.id for own, tag in zip(view.tags, source.tags, strict=False)}
        originals = self._planned.get(key := (view.id, derivation.revision))
        if originals is None and node.meta.state.tables.has_all_sources(view):
            sources = [table for _, table in node.meta.state.tables.sources_of(view)]
            await self._queries.load()
            plan = partial(_planned_originals, view, derivation, sources, node.settings.timestamp_precision)
            if (originals := await node.world.workers.run(plan, pool=Pool.LONG)) is not None:
                self._planned[key] = originals
        return {**_originals_by_name(view, derivation), **(originals or {})}
