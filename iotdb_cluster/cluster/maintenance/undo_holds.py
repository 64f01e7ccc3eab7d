"""Keeps the expired rows from which an undo would compute the windows of views. See docs/design/frozen-windows.md."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from iotdb_cluster.cluster.maintenance.freezing import source_databases
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.time_ranges import Intervals, unite
from iotdb_cluster.meta import DatabaseRecord, MetaState
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.meta.undo_order import selections_of
from iotdb_cluster.meta.undo_records import ChangedRows, UndoRecord, UndoState
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.meta.undo_views import interrupted_views, restorable_tables
from iotdb_cluster.tables.catalog import Table, ViewSource

EXTENSION_BITS = 4  # a held TTL changes in steps of at most an eighth, because each change repeats estimates


class ViewLineage(NamedTuple):
    """A materialized view with everything that it is computed from.

    `view_ids` has its own id and those of the views below it. `reaches` has, for each database below it, the longest
    time between a row there and any time in the windows that this row affects.
    """

    view: Table
    sources: tuple[Table, ...]
    view_ids: frozenset[int]
    reaches: dict[int, int]

    def reached_times(self, selections: Iterable[Selection]) -> Intervals:
        """Return times that enclose the windows with these rows."""
        reached = ((item, self.reaches[item.database_id]) for item in selections if item.database_id in self.reaches)
        return unite(
            [((max(INT64_MIN, item.low - reach), min(INT64_MAX, item.high + reach)),) for item, reach in reached]
        )


def lineage_of(state: MetaState, view: Table, tables: Mapping[int, Table] | None = None) -> ViewLineage | None:
    """Describe a materialized view or an alert, or return None if `tables` or the catalog lack a source."""

    def sources_of(reader: Table) -> list[tuple[ViewSource, Table]]:
        if tables is None or reader.derivation is None:
            return state.tables.sources_of(reader)
        return [(link, tables[link.table_id]) for link in reader.derivation.sources if link.table_id in tables]

    if len(sources := sources_of(view)) < max(1, len(view.source_ids)):
        return None
    view_ids, reaches = set[int](), dict[int, int]()
    pending = [(view, 0, frozenset([view.id]))]  # with the views on the way, because dropped ones can form a cycle
    visited: dict[int, int] = {}
    while pending:
        reader, reach, above = pending.pop()
        if reader.derivation is None or visited.get(reader.id, -1) >= reach:
            continue
        visited[reader.id] = reach
        reach += 0 if reader.alert else 2 * (reader.derivation.longest_window + reader.derivation.lookback)
        for link, source in sources_of(reader):
            view_ids.add(reader.id)
            total = reach + (INT64_MAX - INT64_MIN if source.is_reference else link.reach)
            reaches |= {item.id: max(total, reaches.get(item.id, 0)) for item in source_databases(state, source)}
            if source.id not in above:
                pending.append((source, total, above | {source.id}))
    return ViewLineage(view, tuple(source for _, source in sources), frozenset(view_ids), reaches)


def lineages(state: MetaState, tables: Mapping[int, Table]) -> list[ViewLineage]:
    """Describe the materialized views among `tables` whose sources are among them too, sources first."""
    found = (lineage_of(state, view, tables) for view in tables.values() if view.has_windows)
    return sorted(filter(None, found), key=lambda lineage: (len(lineage.view_ids), lineage.view.id))


class _Hold(NamedTuple):
    """A statement whose undo may need a database's rows from `low` to `high`, and any later ones."""

    record: UndoRecord
    low: int
    high: int


def _holds(state: MetaState) -> Iterator[tuple[int, _Hold]]:
    """Yield the holds of all statements that are not undone, each after its database's id."""
    records = [record for record in state.undo.all() if record.state is not UndoState.UNDONE]
    if not records or not state.features.exact_undo:
        return
    tables = restorable_tables(state)
    reaches: dict[int, dict[int, int]] = defaultdict(dict)  # by changed database, and by held one
    needed: dict[int, set[int]] = defaultdict(set)  # the held databases, by interrupted view
    for lineage in lineages(state, tables):
        for database in (item for source in lineage.sources for item in source_databases(state, source)):
            if state.ttl_policy(database).shortest is None:
                continue
            for changed_id, reach in lineage.reaches.items():
                reaches[changed_id][database.id] = max(reach, reaches[changed_id].get(database.id, 0))
            for view_id in lineage.view_ids:
                needed[view_id].add(database.id)

    views = {key: table for key, table in tables.items() if key in needed or table.view is not None}
    for record in records if needed else ():
        for selection in selections_of(record):
            for database_id, reach in reaches.get(selection.database_id, {}).items():
                yield database_id, _Hold(record, selection.low - reach, selection.high + reach)
        if not isinstance(record.subject, ChangedRows):
            held = (needed.get(view_id, ()) for view_id in interrupted_views(state, record.subject, views))
            yield from ((key, _Hold(record, INT64_MIN, INT64_MAX)) for key in sorted(set[int]().union(*held)))


def _rounded_up(duration_ms: int) -> int:
    step_ms = 1 << max(0, duration_ms.bit_length() - EXTENSION_BITS)
    return -(-duration_ms // step_ms) * step_ms


class UndoHolds:
    """Computes the TTLs under which points may be erased without spoiling an undo."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._applied = -1
        self._by_database: dict[int, list[_Hold]] = {}

    def _holds_of(self, database_id: int) -> list[_Hold]:
        state = self._node.meta.state
        if self._applied != state.applied:
            self._applied = state.applied
            self._by_database = {}
            for key, hold in _holds(state):
                self._by_database.setdefault(key, []).append(hold)
        return self._by_database.get(database_id, [])

    def policy(self, database: DatabaseRecord, clock_ms: int) -> TtlPolicy:
        """Return a database's erasure policy, extended to the rows that a statement has selected in time."""
        node, policy = self._node, self._node.erasure_policy(database)
        if (shortest_ms := policy.shortest) is None or not (holds := self._effective_holds(database, clock_ms)):
            return policy
        oldest = holds[0].record
        lag_ms = max(0, clock_ms - min(hold.record.origin.started_ms(node.clock.wall_ms()) for hold in holds))
        earlier = self._earlier_policy(database, oldest).at(-_rounded_up(lag_ms))
        if (low := min(hold.low for hold in holds)) > INT64_MIN:
            excess_ms = clock_ms - low // PER_MS[node.settings.timestamp_precision] - shortest_ms
            earlier = earlier.shorter(TtlPolicy(database.path, shortest_ms + _rounded_up(excess_ms)))
        return policy.longer(earlier)

    def numbers(self, database: DatabaseRecord, clock_ms: int) -> list[int]:
        """Return the numbers of the statements for which expired rows of a database may be kept."""
        return list(dict.fromkeys(hold.record.number for hold in self._effective_holds(database, clock_ms)))

    def _earlier_policy(self, database: DatabaseRecord, record: UndoRecord) -> TtlPolicy:
        state = self._node.meta.state
        return state.grace.history.ttls_since(record.id, database.id, state.ttl_policy(database))

    def _effective_holds(self, database: DatabaseRecord, clock_ms: int) -> list[_Hold]:
        """Return the holds, oldest first, whose times include some that have expired since their statement."""
        node, now_ms = self._node, self._node.clock.wall_ms()
        expired_before = node.valid_from(clock_ms, node.meta.state.ttl_policy(database).shortest)
        holds = [
            hold
            for hold in self._holds_of(database.id)
            if hold.low < expired_before
            # An incomplete undo can outlast its time, and must not stop expiry for good.
            if hold.record.state is UndoState.RUNNING or not hold.record.origin.is_over(now_ms, clock_ms)
        ]
        longest_ms = self._earlier_policy(database, holds[0].record).longest if holds else None
        return [
            hold for hold in holds if hold.high >= node.valid_from(hold.record.origin.started_ms(now_ms), longest_ms)
        ]
