"""Refuses an undo that would show rows to somebody who could not read them before the statement."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from iotdb_cluster.cluster.transport.undo_messages import SourcePage
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.undo.ledgers import LedgerUndo
from iotdb_cluster.coordinator.undo.progress import Progress, UndoServices
from iotdb_cluster.coordinator.undo.readers import AccessComparison, Gain
from iotdb_cluster.coordinator.undo.series import attribute_values
from iotdb_cluster.coordinator.undo.sources import CopyUnavailable, stored_pages, tablets_of
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.grant_refusals import LISTED_MAX, listing
from iotdb_cluster.meta.undo_records import ChangedRows, DroppedColumn, DroppedDatabases, DroppedTables, UndoRecord
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.schema import split_path
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.layout import attribute_key, field_series

MEMBERS_LISTED_MAX = 5  # for more new members of a role, the refusal names the role's grant


class _Target(NamedTuple):
    """Where an undo brings values back: in a `table`, or else in the tree. A saved query has no `database`."""

    database: DatabaseRef | None
    table: Table | None = None
    column: TableColumn | None = None


class _Series(NamedTuple):
    """Some devices, and the measurements that they have."""

    devices: Iterable[str]
    measurements: Sequence[str] = ()


def _targets(state: MetaState, record: UndoRecord) -> Iterator[_Target]:
    subject = record.subject
    if isinstance(subject, DroppedTables):
        for table in subject.tables:
            storage = state.database(subject.storage_ids.get(table.name, 0))
            if table.view is None and not table.is_internal:
                yield _Target(None if storage is None else database_ref(storage), table)
    elif isinstance(subject, DroppedColumn):
        owner = state.tables.by_id(subject.database, subject.table_id)
        if owner is not None and (storage := state.table_storage(owner.storage_path)) is not None:
            yield _Target(database_ref(storage), owner, subject.column)
    elif isinstance(subject, ChangedRows | DroppedDatabases):
        for database in filter(None, map(state.database, subject.database_ids)):
            if is_table_path(database.path):
                yield from (_Target(database_ref(database), table) for table in state.tables.stored_at(database.path))
            else:
                yield _Target(database_ref(database))


class _GainSearch:
    """Finds the gains that include a stored path. A path is tested only against those that name one of its nodes."""

    def __init__(self, gains: Sequence[Gain], *, is_of_tree: bool) -> None:
        self.found: list[Gain] = []
        self.pending = dict(enumerate(gains))
        self._is_of_tree = is_of_tree
        self._by_node: dict[tuple[int, str], list[int]] = {}
        uses = Counter((level, node) for gain in gains for level, nodes in gain.reach.nodes.items() for node in nodes)
        for number, gain in self.pending.items():
            choices = [[(level, node) for node in nodes] for level, nodes in gain.reach.nodes.items()]
            for key in min(choices, key=lambda keys: sum(map(uses.__getitem__, keys)), default=[(0, "root")]):
                self._by_node.setdefault(key, []).append(number)

    def visit(self, pages: Iterable[_Series]) -> None:
        for devices, measurements in pages:
            for nodes in map(split_path, devices):
                for path in [(*nodes, name) for name in measurements] if self._is_of_tree else [nodes]:
                    self._visit(path)

    def _visit(self, path: Sequence[str]) -> None:
        for key in self._by_node.keys() & enumerate(path):
            for number in self._by_node[key]:
                gain = self.pending.get(number)
                if gain is not None and gain.reach.has(path) and not any(old.has(path) for old in gain.earlier):
                    self.found.append(self.pending.pop(number))
            self._by_node[key] = [number for number in self._by_node[key] if number in self.pending]


async def _series_in(progress: Progress, page: SourcePage, column: TableColumn | None) -> list[_Series]:
    if column is None:
        listed = [_Series(series.devices, list(series.measurements)) for series in page.series]
        listed += [] if page.attributes is None else [_Series(page.attributes.devices)]
        return listed + [
            _Series(rows.devices.names, rows.shape.measurements) for rows in await tablets_of(progress, page)
        ]
    if column.category is Category.ATTRIBUTE:
        return [_Series(attribute_values(series).get(attribute_key(column), ())) for series in page.series]
    return [_Series(series.devices) for series in page.series if field_series(column).keys() & series.measurements]


async def _returning_pages(progress: Progress, record: UndoRecord, database: DatabaseRef) -> AsyncIterator[SourcePage]:
    """Yield the copies that a statement has left of a database, or after a drop its series. Raises CopyUnavailable."""
    if not isinstance(record.subject, ChangedRows):
        async for page in stored_pages(progress, database):
            yield page
        return
    ledger = LedgerUndo(progress, record.id)
    await ledger.list_steps([database])
    async for _, page in ledger.pages():
        yield page


async def _effective(progress: Progress, record: UndoRecord, target: _Target, gains: list[Gain]) -> list[Gain]:
    """Return the gains that include a device or series that would come back."""
    if not gains or target.database is None:
        return gains
    if target.table is not None and target.table.derivation is not None and not all(gain.reach.nodes for gain in gains):
        # A materialized view is refreshed afterwards, so it matters to a reader of all devices even if it is empty.
        limited = [gain for gain in gains if gain.reach.nodes]
        return [gain for gain in gains if not gain.reach.nodes] + await _effective(progress, record, target, limited)
    workers = progress.services.node.world.workers
    search = await workers.run(partial(_GainSearch, gains, is_of_tree=target.table is None))
    try:
        async for page in _returning_pages(progress, record, target.database):
            if search.pending:  # the source is read to its end, which closes it
                await workers.run(search.visit, await _series_in(progress, page, target.column))
    except CopyUnavailable:  # it may be readable again when the undo runs
        return gains
    return search.found


def _readers_refusal(record: UndoRecord, gains: Sequence[Gain]) -> Exception:
    members = Counter(role_remedy for role_remedy, _ in {(gain.role_remedy, gain.remedy) for gain in gains})
    remedies = sorted(
        {
            gain.role_remedy if gain.role_remedy and members[gain.role_remedy] > MEMBERS_LISTED_MAX else gain.remedy
            for gain in gains
        }
    )
    first, *others = sorted({gain.reader for gain in gains})
    readers = f"{first} and {count_of(len(others), 'other readers')}" if others else first
    where = " A statement with a path needs a tree session." * any(" ON root." in remedy for remedy in remedies)
    return refusal(
        f"{readers} could not read these rows before statement {record.number}, and would get "
        f"them. After the undo, you can grant again what is meant for them too.{where} First run "
        f"{listing(remedies[:LISTED_MAX], len(remedies))}"
    )


async def check_no_new_readers(services: UndoServices, record: UndoRecord) -> None:
    """Raise CallerError if an undo would show values to somebody who could not read them before its statement."""
    node = services.node
    state, progress = node.meta.state, Progress(services, lambda: None, "")
    revived = record.subject.tables if isinstance(record.subject, DroppedTables) else ()
    comparison = AccessComparison(state, record.id, revived)
    effective: list[Gain] = []
    tree_gains: list[Gain] | None = None
    for target in list(_targets(state, record)) if comparison.has_changes else ():
        if target.table is not None:
            gains = await comparison.of_table(target.table, None if target.column is None else target.column.id)
        else:
            gains = tree_gains = await comparison.of_tree() if tree_gains is None else tree_gains
        effective += await _effective(progress, record, target, gains)
    if effective:
        raise await node.world.workers.run(_readers_refusal, record, effective)
